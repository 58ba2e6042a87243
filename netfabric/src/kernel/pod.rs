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

    let inner = end.clone();
    let configured = inside(&end.netns, move || configure(&Routing::open()?, &inner));
    if configured.is_err() {
        let _ = links::delete_link(routing, link);
    }
    configured
}

fn configure(inner: &Routing, end: &PodEnd) -> io::Result<()> {
    let missing = || {
        io::Error::new(io::ErrorKind::NotFound, format!("{} vanished from the pod's namespace", end.name()))
    };
    let link = links::link_by_name(inner, &end.name())?.ok_or_else(missing)?.index;

    if let Some(loopback) = links::link_by_name(inner, "lo")? {
        links::repair_link(inner, loopback.index, None, None)?;
    }

    links::repair_link(inner, link, None, None)?;
    addresses::add(inner, link, end.address, None)?;
    neighbours::put_neighbour(inner, gateway(link))?;

    routes(link, end).try_for_each(|route| routes::put_route(inner, &route, false))
}

/// Changes the MTU of the inner end. TCP connections adapt to it.
pub fn resize(end: PodEnd) -> io::Result<()> {
    inside(&end.netns.clone(), move || {
        let inner = Routing::open()?;
        let link = links::link_by_name(&inner, &end.name())?.ok_or(io::ErrorKind::NotFound)?;
        links::repair_link(&inner, link.index, None, Some(end.mtu))
    })
}

fn gateway(link: u32) -> NeighbourInfo {
    NeighbourInfo { link, address: POD_GATEWAY, mac: Mac::GATEWAY }
}

fn routes(link: u32, end: &PodEnd) -> impl Iterator<Item = RouteInfo> {
    let source = Some(end.address);
    let metric = end.metric;
    let ranges = end.range.into_iter().chain([DEFAULT_ROUTE]);
    let through = ranges.map(move |to| RouteInfo::through(to, link, POD_GATEWAY, source));
    let all = [RouteInfo::direct(Ipv4Net::host(POD_GATEWAY), link, source)].into_iter().chain(through);
    all.map(move |route| RouteInfo { metric, ..route })
}

/// The MTU of the inner end of a veth, if that is in the namespace and otherwise configured as `end` says.
pub fn check(end: PodEnd, index: u32) -> io::Result<Option<u32>> {
    inside(&end.netns.clone(), move || {
        let inner = Routing::open()?;
        let Some(link) = links::link_by_name(&inner, &end.name())? else { return Ok(None) };

        let right_link = link.index == index && link.up && link.mac == Some(end.mac);
        let has_address =
            addresses::list(&inner)?.iter().any(|on| on.index == index && on.address == end.address);
        let has_gateway = neighbours::list(&inner)?.contains(&gateway(index));
        let present = routes::list(&inner)?;
        let has_routes = routes(index, &end).all(|route| present.contains(&route));

        Ok((right_link && has_address && has_gateway && has_routes).then_some(link.mtu))
    })
}
