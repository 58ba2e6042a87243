//! Configures and checks the end of a veth pair inside a pod's namespace. The rest of the namespace is left
//! to the pod.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;

use super::inside;
use super::rtnl::neighbours::{self, NeighbourInfo};
use super::rtnl::routes::{self, RouteInfo};
use super::rtnl::{Routing, addresses, links};
use crate::net::{Ipv4Net, LinkName, Mac, POD_GATEWAY};
use crate::observed::PodEnd;

const DEFAULT_ROUTE: Ipv4Net = Ipv4Net::around(Ipv4Addr::UNSPECIFIED, 0);

/// Creates the veth and configures the inner end. After a failure, the veth is deleted.
pub fn attach(routing: &Routing, link: &LinkName, end: &PodEnd) -> io::Result<()> {
    let namespace = File::open(&end.netns)?;
    links::create_veth(routing, link, end, namespace.as_fd())?;

    let pod_end = end.clone();
    let result = inside(&end.netns, move || configure(&Routing::open()?, &pod_end));
    if result.is_err() {
        let _ = links::delete_link(routing, link);
    }
    result
}

fn configure(routing: &Routing, end: &PodEnd) -> io::Result<()> {
    let missing_error = || {
        io::Error::new(io::ErrorKind::NotFound, format!("{} vanished from the pod's namespace", end.name()))
    };
    let link = links::link_by_name(routing, &end.name())?.ok_or_else(missing_error)?.index;

    if let Some(loopback) = links::link_by_name(routing, "lo")? {
        links::repair_link(routing, loopback.index, None, None)?;
    }

    // Without a MAC or an MTU, this only brings the interface up.
    links::repair_link(routing, link, None, None)?;
    addresses::add(routing, link, end.address, None)?;
    neighbours::put_neighbour(routing, gateway_neighbour(link))?;

    routes(link, end).try_for_each(|route| routes::put_route(routing, &route, false))
}

/// Changes the MTU of the inner end. TCP connections adapt to it.
pub fn resize(end: PodEnd) -> io::Result<()> {
    inside(&end.netns.clone(), move || {
        let routing = Routing::open()?;
        let link = links::link_by_name(&routing, &end.name())?.ok_or(io::ErrorKind::NotFound)?;
        links::repair_link(&routing, link.index, None, Some(end.mtu))
    })
}

fn gateway_neighbour(link: u32) -> NeighbourInfo {
    NeighbourInfo { link, address: POD_GATEWAY, mac: Mac::GATEWAY }
}

fn routes(link: u32, end: &PodEnd) -> impl Iterator<Item = RouteInfo> {
    let source = Some(end.address);
    let metric = end.metric;
    let ranges = end.range.into_iter().chain([DEFAULT_ROUTE]);
    let gateway_routes = ranges.map(move |to| RouteInfo::via_gateway(to, link, POD_GATEWAY, source));
    let all_routes =
        [RouteInfo::direct(Ipv4Net::host(POD_GATEWAY), link, source)].into_iter().chain(gateway_routes);
    all_routes.map(move |route| RouteInfo { metric, ..route })
}

/// The MTU of the inner end of a veth, if that is in the namespace and otherwise configured as `end` says.
pub fn mtu_if_configured(end: PodEnd, index: u32) -> io::Result<Option<u32>> {
    inside(&end.netns.clone(), move || {
        let routing = Routing::open()?;
        let Some(link) = links::link_by_name(&routing, &end.name())? else { return Ok(None) };

        let is_right_link = link.index == index && link.is_up && link.mac == Some(end.mac);
        let has_address = addresses::list(&routing)?
            .iter()
            .any(|entry| entry.link_index == index && entry.address == end.address);
        let has_gateway = neighbours::list(&routing)?.contains(&gateway_neighbour(index));
        let present_routes = routes::list(&routing)?;
        let has_routes = routes(index, &end).all(|route| present_routes.contains(&route));

        Ok((is_right_link && has_address && has_gateway && has_routes).then_some(link.mtu))
    })
}
