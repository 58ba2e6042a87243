//! Image archives, and an external registry to pull them from.

use std::io::Read;

use testbed::small_image;

use crate::support::world::World;

/// An archive of the small image with one more file, so that no node has its blobs yet.
pub fn image_with(path: &str, bytes: &[u8], name: &str) -> Vec<u8> {
    let mut layer = small_image::layer().unwrap();
    // Drops the two empty blocks that end a tar, so that a file can be appended.
    layer.truncate(layer.len() - 1024);
    let mut tar = tar::Builder::new(layer);
    append_file(&mut tar, path, bytes);
    small_image::archive_of(&tar.into_inner().unwrap(), name).unwrap()
}

/// Names and contents of a tar's files.
pub fn unpack(archive: &[u8]) -> Vec<(String, Vec<u8>)> {
    let mut tar = tar::Archive::new(archive);
    let entries = tar.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes).unwrap();
        (entry.path().unwrap().to_str().unwrap().to_string(), bytes)
    });

    entries.collect()
}

pub fn pack(files: &[(String, Vec<u8>)]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (path, bytes) in files {
        append_file(&mut tar, path, bytes);
    }
    tar.into_inner().unwrap()
}

/// Writes the path into the header directly, because the `tar` crate refuses paths with `..`.
pub fn append_file(tar: &mut tar::Builder<Vec<u8>>, path: &str, bytes: &[u8]) {
    let mut header = tar::Header::new_gnu();
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.set_size(bytes.len() as u64);
    header.set_mode(0o644);
    header.set_entry_type(tar::EntryType::Regular);
    header.set_cksum();
    tar.append(&header, bytes).unwrap();
}

/// Starts Debian's registry on the second host, and configures all hosts for it. Returns its process and its address.
/// A private registry accepts `user` with the password `secret`.
pub fn start_registry(world: &World, port: u16, is_private: bool) -> (impl Sized + use<>, String) {
    let address = format!("{}:{port}", world.host(1).address());
    let mut scheme = "http";
    let mut tls = String::new();
    let mut auth = String::new();
    let mut ca = String::new();

    if is_private {
        create_certificate(world, port);
        let users = "user:$2b$04$fHLtWcBJ99GVKrB3z3BCiuNQFG5Xbxmqv8QIdFdWEinU5hB4LKup2\n";
        std::fs::write(world.host(1).srv_path().join(format!("users-{port}")), users).unwrap();
        scheme = "https";
        tls = format!(", tls: {{certificate: /srv/{port}.crt, key: /srv/{port}.key}}");
        auth = format!("auth: {{htpasswd: {{realm: 'ours, of course', path: /srv/users-{port}}}}}\n");
        ca = format!("ca = '/srv/{port}.crt'\n");
    }

    let config = format!(
        "version: 0.1\nstorage: {{filesystem: {{rootdirectory: /srv/registry}}}}\nhttp: {{addr: '{address}'{tls}}}\n{auth}"
    );
    let file = format!("registry-{port}.yml");
    std::fs::write(world.host(1).srv_path().join(&file), config).unwrap();

    let process = world.host(1).spawn(["docker-registry", "serve", &format!("/srv/{file}")]).unwrap();

    for host in 0..world.testbed.hosts().len() {
        let text = format!("server = '{scheme}://{address}'\n{ca}");
        std::fs::write(world.host(host).srv_path().join(format!("{port}.toml")), text).unwrap();
        let directory = format!("/etc/skein/certs.d/{address}");
        let line = format!("mkdir -p {directory} && mv /srv/{port}.toml {directory}/hosts.toml");
        world.run(host, &["sh", "-c", &line]);
    }

    world.until("the registry answers", || {
        world.host(1).run(["curl", "-sk", &format!("{scheme}://{address}/v2/")]).unwrap().success()
    });

    (process, address)
}

/// Creates a self-signed certificate, as Docker's documentation describes, and copies it to all hosts.
fn create_certificate(world: &World, port: u16) {
    let extension = format!("subjectAltName=IP:{}", world.host(1).address());
    let line = format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout /srv/{port}.key -out /srv/{port}.crt -days 9 -subj /CN=ours -addext {extension}"
    );
    world.run(1, &line.split(' ').collect::<Vec<_>>());

    let file = format!("{port}.crt");
    let certificate = std::fs::read(world.host(1).srv_path().join(&file)).unwrap();
    for host in (0..world.testbed.hosts().len()).filter(|host| *host != 1) {
        std::fs::write(world.host(host).srv_path().join(&file), &certificate).unwrap();
    }
}
