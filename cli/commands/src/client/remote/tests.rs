//! Tests failover against scripted nodes, with real TLS connections on the loopback interface.

use agent_cluster::identity::pki::{self, Authority};
use hyper::service::service_fn;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use tokio::net::TcpListener;

use super::*;

#[derive(Clone, Copy, PartialEq)]
enum Node {
    Ready,
    Refusing,
    /// Accepts connections and never responds.
    Frozen,
    Removed,
    NoQuorum,
    /// Has no quorum, and a timeout factor that makes it wait longer than the client.
    WaitingForQuorum,
    /// Is ready, but closes the connection after it has received any other request.
    Crashing,
    /// Is ready, but responds to nothing else.
    Freezing,
}

/// The requests other than health checks, as `NODE METHOD`.
type Log = Arc<Mutex<Vec<String>>>;

async fn respond(
    node: Node,
    index: usize,
    log: Log,
    request: Request<Incoming>,
) -> Result<Response<Body>, &'static str> {
    let path = request.uri().path();
    // The health checks are /readyz and /livez.
    if !path.ends_with('z') {
        assert_eq!(request.headers()[AUTHORIZATION], "Bearer t");
        log.lock().push(format!("{index} {}", request.method()));
    }

    let (code, body) = match (node, path) {
        (Node::Removed, _) => (503, "not ready: this node has been removed from the cluster"),
        (Node::NoQuorum, "/readyz") => (503, "not ready: this node cannot reach a quorum"),
        (Node::Crashing, "/") => return Err("crashed"),
        (Node::Freezing, "/" | "/livez") | (Node::WaitingForQuorum, "/readyz") => {
            std::future::pending().await
        }
        _ => (200, "ok"),
    };

    Ok(Response::builder().status(code).body(full_body(body)).unwrap())
}

async fn cluster(nodes: &[Node]) -> (Remote, Log) {
    let authority = Authority::create("0123abcd").unwrap();
    let key = pki::new_key().unwrap();
    let request = pki::signing_request(&key).unwrap();
    let hour = Duration::from_secs(3600);
    let certificate =
        authority.sign_member(&request, "node", &[], agent_cluster::clock::wall(), hour).unwrap();
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();

    let provider = portable::tls::provider();
    let server =
        rustls::ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
    let server = server.unwrap().with_no_client_auth();
    let server = server.with_single_cert(vec![pki::certificate_der(&certificate).unwrap()], key).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server));

    let mut servers = Vec::new();
    let log = Log::default();
    for (index, &node) in nodes.iter().enumerate() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        servers.push(socket.local_addr().unwrap().to_string());

        let acceptor = acceptor.clone();
        let log = log.clone();
        if node == Node::Refusing {
            // Keeps the port reserved.
            std::mem::forget(socket);
            continue;
        }

        let listener: TcpListener = socket.listen(16).unwrap();
        spawn(async move {
            if node == Node::Frozen {
                std::future::pending::<()>().await;
            }

            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = acceptor.accept(stream).await else { continue };
                let log = log.clone();
                let service = service_fn(move |request| respond(node, index, log.clone(), request));
                let serving = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service);
                spawn(async { _ = serving.await });
            }
        });
    }

    let mut roots = rustls::RootCertStore::empty();
    roots.add(pki::certificate_der(&authority.certificate).unwrap()).unwrap();

    let tls = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let context = Context {
        name: String::new(),
        paths: Vec::new(),
        key_files: Vec::new(),
        user: String::new(),
        user_path: Default::default(),
        title: "test".into(),
        servers,
        server_name: pki::SERVER_NAME.try_into().unwrap(),
        tls: Arc::new(tls.unwrap().with_root_certificates(roots).with_no_client_auth()),
        authorization: "Bearer t".parse().ok(),
        plugin: None,
        namespace: None,
    };

    (Remote::new(context), log)
}

/// Sends one request. Returns the error, if any, and what the nodes received.
async fn send(nodes: &[Node], request: hyper::http::request::Builder) -> (String, Vec<String>) {
    let (remote, log) = cluster(nodes).await;
    let error =
        remote.send(request.body(full_body("")).unwrap()).await.err().map(error_text).unwrap_or_default();
    (error, log.lock().clone())
}

#[tokio::test]
async fn selection_does_not_wait_for_unready_nodes() {
    let nodes = [Node::Refusing, Node::Frozen, Node::Removed, Node::NoQuorum, Node::Ready];
    let sent = timeout(SELECTION_TIMEOUT, send(&nodes, request_builder(Method::POST, "/"))).await.unwrap();
    assert_eq!(sent, (String::new(), vec!["4 POST".into()]));
}

#[tokio::test]
async fn selection_falls_back_to_members_not_removed_nodes() {
    assert_eq!(send(&[Node::Removed, Node::NoQuorum], request_builder(Method::GET, "/")).await.1, ["1 GET"]);
    let (error, received) = send(&[Node::Removed, Node::Refusing], request_builder(Method::GET, "/")).await;
    assert!(
        received.is_empty() && error.contains("has been removed") && error.contains("refused"),
        "{error}"
    );
}

#[tokio::test]
async fn selection_falls_back_to_a_node_whose_readiness_check_is_slow() {
    let sent = send(&[Node::Refusing, Node::WaitingForQuorum], request_builder(Method::GET, "/")).await;
    assert_eq!(sent, (String::new(), vec!["1 GET".into()]));
}

#[tokio::test]
async fn a_read_is_repeated_on_another_node() {
    for failing in [Node::Crashing, Node::Freezing] {
        let (error, received) = send(&[failing, Node::Ready], request_builder(Method::GET, "/")).await;
        assert_eq!((error.as_str(), received.last().unwrap().as_str()), ("", "1 GET"));
    }
}

#[tokio::test]
async fn writes_and_upgrades_are_not_repeated() {
    for request in [
        request_builder(Method::POST, "/"),
        request_builder(Method::DELETE, "/"),
        request_builder(Method::GET, "/").header(UPGRADE, "x"),
    ] {
        let (error, received) = send(&[Node::Crashing, Node::Crashing], request).await;
        assert!(error.contains("may have completed") && received.len() == 1, "{error} {received:?}");
    }
}
