//! A webhook and extension API server outside the nodes, behind the Service `default/hook`. The path selects its behavior.
#![allow(clippy::disallowed_methods, reason = "the server's threads end with the test")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use agent_cluster::identity::pki;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};
use testbed::OUTSIDE_ADDRESS;

use crate::support::world::World;

pub const AUTHENTICATION_MAP: &str =
    "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";

#[derive(Default)]
pub struct Server {
    pub ca_bundle: String,
    /// The requests of all reviews, each with its path.
    reviews: Mutex<Vec<(String, Value)>>,
    pub connections: AtomicUsize,
    /// While set, reviews for `/inject` get no response.
    pub is_holding: AtomicBool,
    /// Reviews for `/gate` are answered once this is unlocked.
    pub gate: Mutex<()>,
}

impl Server {
    pub fn start(world: &World) -> Arc<Server> {
        let authority = pki::Authority::create("test").unwrap();
        let key = pki::new_key().unwrap();
        let request = pki::signing_request(&key).unwrap();
        let now = jiff::Timestamp::now();
        let day = Duration::from_secs(86_400);
        let certificate = authority
            .sign_member(&request, "hook.default.svc", &[OUTSIDE_ADDRESS.to_string()], now, day)
            .unwrap();
        world.until("the front proxy's CA is published", || world.api(0).get(AUTHENTICATION_MAP).is_ok());

        let config_map = world.api(0).get(AUTHENTICATION_MAP).unwrap();
        let mut roots = RootCertStore::empty();
        let client_ca = config_map["data"]["requestheader-client-ca-file"].as_str().unwrap();
        roots.add(pki::certificate_der(client_ca).unwrap()).unwrap();

        let provider = portable::tls::provider();
        let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
            .allow_unauthenticated();

        let config =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let chain = vec![pki::certificate_der(&certificate).unwrap()];
        let config = config.with_client_cert_verifier(clients.build().unwrap());
        let config = Arc::new(
            config.with_single_cert(chain, PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap()).unwrap(),
        );

        let listener =
            world.testbed.outside().within(|| TcpListener::bind((OUTSIDE_ADDRESS, 8443))).unwrap().unwrap();
        let server =
            Arc::new(Server { ca_bundle: STANDARD.encode(&authority.certificate), ..Server::default() });

        let shared = server.clone();
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let server = shared.clone();
                let tls = ServerConnection::new(config.clone()).unwrap();
                server.connections.fetch_add(1, SeqCst);
                let mut stream = BufReader::new(StreamOwned::new(tls, socket));
                std::thread::spawn(move || while server.serve(&mut stream).is_some() {});
            }
        });

        world.apply(0, &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "hook"}, "spec": {"ports": [{"port": 443}]}}));

        world.apply(
            0,
            &json!({
                "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
                "metadata": {"name": "hook-outside", "labels": {"kubernetes.io/service-name": "hook"}},
                "ports": [{"port": 8443}], "endpoints": [{"addresses": [OUTSIDE_ADDRESS.to_string()]}],
            }),
        );

        server
    }

    pub fn reviews(&self, path: &str) -> Vec<Value> {
        let reviews = self.reviews.lock();
        reviews
            .iter()
            .filter(|(review_path, _)| review_path == path)
            .map(|(_, request)| request.clone())
            .collect()
    }

    pub fn clear_reviews(&self) {
        self.reviews.lock().clear();
    }

    fn serve(&self, stream: &mut BufReader<StreamOwned<ServerConnection, TcpStream>>) -> Option<()> {
        let head: Vec<String> =
            stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let target = head.first()?.split(' ').nth(1)?;
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        stream.read_exact(&mut body).ok()?;

        let client =
            stream.get_ref().conn.peer_certificates().map(|chain| pki::subject(&chain[0]).unwrap().0);
        let response = match target.split('?').next()? {
            // The stream stays open after its first event.
            _ if target.ends_with("watch=true") => {
                let event = format!("{}\n", json!({"type": "ADDED", "object": {}}));
                write!(
                    stream.get_mut(),
                    "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{:x}\r\n{event}\r\n",
                    event.len()
                )
                .ok()?;

                return stream.get_mut().flush().ok();
            }
            "/apis/things.test/v1" => json!({
                "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": "things.test/v1",
                "resources": [{"name": "things", "singularName": "thing", "kind": "Thing", "namespaced": true, "verbs": ["get", "list", "watch"]}],
            }),
            "/convert" => {
                json!({"response": super::conversion::convert(&serde_json::from_slice::<Value>(&body).ok()?["request"])})
            }
            path if path.starts_with("/apis/") => json!({"client": client, "headers": head[1..]}),
            path => match self.review(path, serde_json::from_slice::<Value>(&body).ok()?["request"].take()) {
                Some(response) => {
                    json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
                }
                None => return Some(()),
            },
        };

        // Serializing this much takes seconds in a debug build.
        let padding = " ".repeat(if target.starts_with("/huge") { 9 << 20 } else { 0 });
        let text = response.to_string() + &padding;
        let message = format!(
            "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{text}",
            text.len()
        );
        stream.get_mut().write_all(message.as_bytes()).ok()?;

        stream.get_mut().flush().ok()
    }

    fn review(&self, path: &str, request: Value) -> Option<Value> {
        self.reviews.lock().push((path.into(), request.clone()));
        let add = |path: &str, value: Value| json!([{"op": "add", "path": path, "value": value}]);
        let patch = match path {
            "/hang" => return None,
            "/gate" => {
                drop(self.gate.lock());
                return Some(json!({"uid": request["uid"], "allowed": true}));
            }
            "/inject" if self.is_holding.load(SeqCst) => return None,
            "/inject" => add(
                "/spec/containers/-",
                json!({"name": "sidecar", "image": "small:1", "command": ["sleep", "1000"]}),
            ),
            "/host-pid" => add("/spec/hostPID", json!(true)),
            "/count" => add("/data/count", json!(request["object"]["data"].as_object()?.len().to_string())),
            "/add" => add("/data/added", json!("yes")),
            "/two" => add("/spec/replicas", json!(2)),
            "/broken" => add("/data", json!(1)),
            "/other-uid" => return Some(json!({"uid": "other", "allowed": true})),
            "/deny" => {
                let status = json!({"code": 403, "message": "not here"});
                return Some(
                    json!({"uid": request["uid"], "allowed": false, "status": status, "warnings": ["denied"]}),
                );
            }
            _ => return Some(json!({"uid": request["uid"], "allowed": true, "warnings": ["seen"]})),
        };

        Some(
            json!({"uid": request["uid"], "allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string())}),
        )
    }
}
