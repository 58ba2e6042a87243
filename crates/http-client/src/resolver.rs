//! Resolves each host name once per client. If the first name server is down, every lookup waits for it to time out.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::dns::Name;
use parking_lot::Mutex;
use tower_service::Service;

/// With the defaults of resolv.conf(5), the resolver gives up after two attempts of 5 s at each of three servers.
const TIMEOUT: Duration = Duration::from_secs(35);

#[derive(Clone, Default)]
pub struct Resolver(Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>);

impl Resolver {
    pub async fn resolve(&self, host: &str) -> Result<Vec<SocketAddr>, io::Error> {
        let name = host.trim_matches(['[', ']']);
        if let Some(addresses) = self.0.lock().get(name) {
            return Ok(addresses.clone());
        }

        let lookup = tokio::time::timeout(TIMEOUT, tokio::net::lookup_host((name, 0))).await;
        let lookup = lookup.map_err(|_| io::Error::other("the DNS lookup timed out"))?;
        let addresses: Vec<SocketAddr> = lookup?.collect();
        self.0.lock().insert(name.into(), addresses.clone());

        Ok(addresses)
    }

    /// Called after a failed request, because the server may have moved.
    pub fn forget(&self) {
        self.0.lock().clear();
    }
}

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = std::pin::Pin<Box<dyn Future<Output = Result<Self::Response, io::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), io::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = self.clone();
        Box::pin(async move { Ok(resolver.resolve(name.as_str()).await?.into_iter()) })
    }
}
