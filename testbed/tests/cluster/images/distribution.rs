//! Checks the built-in registry against the OCI distribution specification 1.1.

use std::cell::RefCell;

use images::Digest;
use serde_json::{Value, json};

use crate::support::registry_client::{Client, Response};
use crate::support::world::World;

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const EMPTY_TYPE: &str = "application/vnd.oci.empty.v1+json";
const MIB: usize = 1 << 20;

/// Sends requests, and collects every response that violates the specification.
struct Checks<'a> {
    client: Client<'a>,
    failures: RefCell<Vec<String>>,
}

impl Checks<'_> {
    fn equals(
        &self,
        what: &str,
        actual: impl std::fmt::Debug + PartialEq<&'static str>,
        expected: &'static str,
    ) {
        self.check(&format!("{what}: {actual:?} instead of {expected:?}"), actual == expected);
    }

    fn check(&self, what: &str, passed: bool) {
        if !passed {
            self.failures.borrow_mut().push(what.into());
        }
    }

    /// `expected` is the status and the error code.
    fn request(
        &self,
        method: &str,
        target: &str,
        headers: &str,
        body: &[u8],
        expected: (u16, &str),
    ) -> Response {
        let response = self.client.request(method, target, headers, body);
        // A response to HEAD has no body.
        let code = if method == "HEAD" { expected.1.into() } else { response.code() };
        let actual = (response.status, code.as_str());

        let text = String::from_utf8_lossy(&response.body);
        let text: String = text.chars().take(200).collect();
        self.check(
            &format!("{method} {target} {headers:?}: {actual:?} {text}, not {expected:?}"),
            actual == expected,
        );

        response
    }

    fn put(&self, repository: &str, name: &str, kind: &str, manifest: &Value) -> Digest {
        let text = manifest.to_string();
        let target = format!("/v2/{repository}/manifests/{name}");
        let put = self.request("PUT", &target, &content_type(kind), text.as_bytes(), (201, ""));
        let digest = Digest::of(text.as_bytes());
        self.check(&format!("{target}: {put:?}"), put.header("docker-content-digest") == digest.to_string());

        let response_to_get = self.request("GET", put.header("location"), "", b"", (200, ""));
        self.check(&format!("{target} is served unchanged, with its type"), {
            response_to_get.body == text.as_bytes() && response_to_get.header("content-type") == kind
        });

        digest
    }

    /// Starts an upload, and returns its location.
    fn start_upload(&self, repository: &str) -> String {
        let response = self.request("POST", &format!("/v2/{repository}/blobs/uploads/"), "", b"", (202, ""));
        response.header("location").into()
    }
}

fn content_type(kind: &str) -> String {
    format!("content-type: {kind}\r\n")
}

fn descriptor(kind: &str, bytes: &[u8]) -> Value {
    json!({"mediaType": kind, "digest": Digest::of(bytes), "size": bytes.len()})
}

/// A manifest of these bytes as its only layer; its configuration is the empty one.
fn artifact(kind: &str, layer: &[u8]) -> Value {
    json!({
        "schemaVersion": 2, "mediaType": MANIFEST_TYPE, "artifactType": kind,
        "config": descriptor(EMPTY_TYPE, b"{}"), "layers": [descriptor("text/plain", layer)],
    })
}

fn check_authentication_and_errors(checks: &Checks, anonymous: &Client) {
    let ping = checks.request("GET", "/v2/", "", b"", (200, ""));
    checks.equals("the API's version", ping.header("docker-distribution-api-version"), "registry/2.0");

    let refusal = anonymous.get("/v2/");
    checks.equals("an anonymous request", refusal.code().as_str(), "UNAUTHORIZED");
    checks.equals("how to log in", refusal.header("www-authenticate"), "Basic realm=\"skein\"");

    let url = "https://10.77.0.12:5000/v2/spec/none/manifests/1";
    let curl = ["curl", "-skI", "--http2", "-u", "spec:secret", "-w", "%{http_version} %{http_code}", url];
    let output = checks.client.world.run(0, &curl);
    checks.check(&format!("over HTTP/2: {output}"), output.ends_with("\n2 404"));

    let sha512 = format!("sha512:{}", "0".repeat(128));
    for (method, target, expected) in [
        ("GET", "/v2/spec/UPPER/manifests/1", (400, "NAME_INVALID")),
        ("GET", "/v2/spec/a..b/tags/list", (400, "NAME_INVALID")),
        ("POST", "/v2/spec/-/blobs/uploads/", (400, "NAME_INVALID")),
        ("GET", "/v2/spec/none/tags/list", (404, "NAME_UNKNOWN")),
        ("GET", "/v2/spec/none/manifests/1", (404, "MANIFEST_UNKNOWN")),
        ("HEAD", "/v2/spec/none/manifests/1", (404, "MANIFEST_UNKNOWN")),
        ("GET", "/v2/spec/none/manifests/sha256:bad", (400, "DIGEST_INVALID")),
        ("PUT", "/v2/spec/none/manifests/sha256:bad", (400, "DIGEST_INVALID")),
        ("GET", "/v2/spec/none/referrers/sha256:bad", (400, "DIGEST_INVALID")),
        ("GET", &format!("/v2/spec/none/blobs/{sha512}"), (400, "DIGEST_INVALID")),
        ("POST", &format!("/v2/spec/none/blobs/uploads/?digest={sha512}"), (400, "DIGEST_INVALID")),
        ("POST", "/v2/spec/none/blobs/uploads/?digest-algorithm=sha512", (400, "DIGEST_INVALID")),
        ("PUT", &format!("/v2/spec/none/manifests/{sha512}"), (400, "DIGEST_INVALID")),
        ("GET", &format!("/v2/spec/none/blobs/{}", Digest::of(b"none")), (404, "BLOB_UNKNOWN")),
        ("HEAD", &format!("/v2/spec/none/blobs/{}", Digest::of(b"none")), (404, "BLOB_UNKNOWN")),
        ("DELETE", &format!("/v2/spec/none/blobs/{}", Digest::of(b"none")), (404, "BLOB_UNKNOWN")),
        ("DELETE", "/v2/spec/none/manifests/1", (404, "MANIFEST_UNKNOWN")),
        ("PATCH", "/v2/spec/none/manifests/1", (405, "UNSUPPORTED")),
        ("GET", "/v2/spec/none/blobs/uploads/none", (404, "BLOB_UPLOAD_UNKNOWN")),
        ("PATCH", "/v2/spec/none/blobs/uploads/none", (404, "BLOB_UPLOAD_UNKNOWN")),
        ("DELETE", "/v2/spec/none/blobs/uploads/none", (404, "BLOB_UPLOAD_UNKNOWN")),
    ] {
        let refusal = checks.request(method, target, "", b"", expected);
        if target.contains("sha512") {
            let text = refusal.json()["errors"][0]["message"].to_string();
            checks.check(&format!("{target} names the supported algorithm: {text}"), text.contains("sha256"));
        }
    }
}

fn check_blob_uploads(checks: &Checks) {
    let blob_path = |digest: &Digest| format!("/v2/spec/a/blobs/{digest}");
    let check_stored = |bytes: &[u8]| {
        let digest = Digest::of(bytes);
        let response_to_get = checks.request("GET", &blob_path(&digest), "", b"", (200, ""));
        let head = checks.request("HEAD", &blob_path(&digest), "", b"", (200, ""));
        checks.check(&format!("{digest} is served: {head:?}"), {
            response_to_get.body == bytes
                && head.header("content-length") == bytes.len().to_string()
                && head.header("docker-content-digest") == digest.to_string()
        });
    };

    for bytes in [b"at once".as_slice(), b"", b"{}"] {
        checks.client.push_blob("spec/a", bytes);
        check_stored(bytes);
    }

    let finish = |upload: &str, digest: &Digest| {
        format!("{upload}{}digest={digest}", if upload.contains('?') { '&' } else { '?' })
    };

    for bytes in [b"in two".as_slice(), b"", &vec![7; 3 * MIB]] {
        let put = finish(&checks.start_upload("spec/a"), &Digest::of(bytes));
        let completion = checks.request("PUT", &put, "", bytes, (201, ""));
        checks.check("the blob's location", completion.header("location") == blob_path(&Digest::of(bytes)));
        check_stored(bytes);
    }

    // A chunked upload, with chunks that do not fit.
    let bytes = b"0123456789";
    let digest = Digest::of(b"0123456789");
    let content_range = |first: usize, last: usize| format!("content-range: {first}-{last}\r\n");
    let upload = checks.start_upload("spec/a");
    let first = checks.request("PATCH", &upload, &content_range(0, 3), &bytes[..4], (202, ""));
    checks.equals("bytes so far", first.header("range"), "0-3");

    for headers in [content_range(5, 9), content_range(0, 3), "content-range: 4\r\n".into()] {
        let gap = checks.request("PATCH", &upload, &headers, &bytes[5..], (416, "BLOB_UPLOAD_INVALID"));
        checks.equals("the offset to resume from", gap.header("range"), "0-3");
        checks.check("the location to resume at", gap.header("location") == upload);
    }

    let status = checks.request("GET", &upload, "", b"", (204, ""));
    checks.equals("its state", status.header("range"), "0-3");

    let wrong_range = content_range(4, 7);
    checks.request("PATCH", &upload, &wrong_range, &bytes[4..6], (400, "SIZE_INVALID"));

    let second =
        checks.request("PATCH", status.header("location"), &content_range(4, 5), &bytes[4..6], (202, ""));
    checks.equals("bytes so far", second.header("range"), "0-5");

    let put = finish(second.header("location"), &digest);
    checks.request("PUT", &put, &content_range(7, 9), &bytes[7..], (416, "BLOB_UPLOAD_INVALID"));
    checks.request("PUT", &put, &content_range(6, 9), &bytes[6..], (201, ""));
    check_stored(bytes);

    let streamed_upload = checks.start_upload("spec/a");
    checks.request("PATCH", &streamed_upload, "", b"streamed", (202, ""));
    checks.request("PUT", &finish(&streamed_upload, &Digest::of(b"streamed")), "", b"", (201, ""));
    check_stored(b"streamed");

    let mismatched_put = finish(&checks.start_upload("spec/a"), &Digest::of(b"other"));
    checks.request("PUT", &mismatched_put, "", b"bytes", (400, "DIGEST_INVALID"));

    let post = format!("/v2/spec/a/blobs/uploads/?digest={}", Digest::of(b"other"));
    checks.request("POST", &post, "", b"bytes", (400, "DIGEST_INVALID"));

    let cancelled_upload = checks.start_upload("spec/a");
    checks.request("PUT", &cancelled_upload, "", b"bytes", (400, "DIGEST_INVALID"));
    checks.request("DELETE", &cancelled_upload, "", b"", (204, ""));
    checks.request("GET", &cancelled_upload, "", b"", (404, "BLOB_UPLOAD_UNKNOWN"));

    // Range requests.
    for (range, status, part) in [
        ("2-5", 206, "2345"),
        ("7-", 206, "789"),
        ("-2", 206, "89"),
        ("8-99", 206, "89"),
        ("5-2", 416, ""),
        ("10-", 416, ""),
    ] {
        let response_to_get =
            checks.client.request("GET", &blob_path(&digest), &format!("range: bytes={range}\r\n"), b"");
        let text = String::from_utf8_lossy(&response_to_get.body);
        let passed = response_to_get.status == status && (status == 416 || text == part);
        checks.check(&format!("bytes {range}: {} {text}", response_to_get.status), passed);
    }
}

fn check_blob_mounts(checks: &Checks, eve: &Client) {
    let digest = checks.client.push_blob("spec/a", b"shared");
    let mount = format!("/v2/spec/b/blobs/uploads/?mount={digest}");

    for from in ["&from=spec%2Fa", ""] {
        let mount_response = checks.request("POST", &format!("{mount}{from}"), "", b"", (201, ""));
        checks.check(
            "the blob's location",
            mount_response.header("location") == format!("/v2/spec/b/blobs/{digest}"),
        );
        checks.request("DELETE", mount_response.header("location"), "", b"", (202, ""));
    }

    let fallback_upload = checks.request("POST", &format!("{mount}&from=spec/c"), "", b"", (202, ""));
    checks.request("DELETE", fallback_upload.header("location"), "", b"", (204, ""));

    for from in ["&from=spec/a", ""] {
        let response =
            eve.request("POST", &format!("/v2/eva/b/blobs/uploads/?mount={digest}{from}"), "", b"");
        checks.check("a blob is not mounted from an unreadable repository", response.status == 202);
        eve.request("DELETE", response.header("location"), "", b"");
    }
}

fn check_manifests(checks: &Checks) {
    let push = |bytes: &[u8]| checks.client.push_blob("spec/a", bytes);
    push(b"{}");
    push(b"layer");

    let manifest = artifact("text/x", b"layer");
    let digest = checks.put("spec/a", "one", MANIFEST_TYPE, &manifest);
    let digest = digest.to_string();
    checks.put("spec/a", &digest, MANIFEST_TYPE, &manifest);

    let head = checks.request("HEAD", "/v2/spec/a/manifests/one", "", b"", (200, ""));
    let length = manifest.to_string().len().to_string();
    checks.check("its length and digest", {
        head.header("content-length") == length && head.header("docker-content-digest") == digest
    });

    let put = |name: &str, body: &[u8], expected: (u16, &str)| {
        checks.request(
            "PUT",
            &format!("/v2/spec/a/manifests/{name}"),
            &content_type(MANIFEST_TYPE),
            body,
            expected,
        )
    };
    let incomplete_manifest = artifact("text/x", b"lacking").to_string();
    let refusal = put("two", incomplete_manifest.as_bytes(), (400, "MANIFEST_BLOB_UNKNOWN"));
    checks.check("which blob is missing", {
        refusal.json()["errors"][0]["detail"]["digest"] == json!(Digest::of(b"lacking"))
    });

    put("two", b"{}", (400, "MANIFEST_INVALID"));
    put("two", b"no document", (400, "MANIFEST_INVALID"));
    put(&digest, format!("{manifest} ").as_bytes(), (400, "DIGEST_INVALID"));

    let mut long_manifest = manifest.clone();
    long_manifest["annotations"] = json!({"long": "A".repeat(4 * MIB - 1000)});
    checks.put("spec/a", "long", MANIFEST_TYPE, &long_manifest);
    long_manifest["annotations"] = json!({"long": "A".repeat(4 * MIB)});
    put("longer", long_manifest.to_string().as_bytes(), (413, "MANIFEST_INVALID"));

    let mut no_layers = manifest;
    no_layers["layers"] = json!([]);
    no_layers["unknown"] = json!({"field": [1, 2]});
    checks.put("spec/a", "no-layers", MANIFEST_TYPE, &no_layers);

    let index_entry = |digest: &Digest, platform: &str| {
        let size = checks.client.get(&format!("/v2/spec/a/manifests/{digest}")).body.len();
        json!({"mediaType": MANIFEST_TYPE, "digest": digest, "size": size, "platform": {"os": "linux", "architecture": platform}})
    };
    let parts = ["amd64", "arm64"].map(|platform| {
        push(platform.as_bytes());
        let digest = checks.put(
            "spec/a",
            &Digest::of(artifact("text/x", platform.as_bytes()).to_string().as_bytes()).to_string(),
            MANIFEST_TYPE,
            &artifact("text/x", platform.as_bytes()),
        );

        index_entry(&digest, platform)
    });

    let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": parts});
    let inner = checks.put("spec/a", "index", INDEX_TYPE, &index);
    let nested = json!({"schemaVersion": 2, "manifests": [
        {"mediaType": INDEX_TYPE, "digest": inner, "size": index.to_string().len()}]});
    checks.put("spec/a", "nested", INDEX_TYPE, &nested);
    checks.put("spec/a", "nothing", INDEX_TYPE, &json!({"schemaVersion": 2, "manifests": []}));

    for part in &parts {
        let target = format!("/v2/spec/a/manifests/{}", part["digest"].as_str().unwrap());
        checks.request("GET", &target, "", b"", (200, ""));
    }
}

fn check_tag_pagination(checks: &Checks) {
    let all = ["index", "long", "nested", "no-layers", "nothing", "one"];
    let tags = |target: &str| {
        let response_to_get = checks.request("GET", target, "", b"", (200, ""));
        let next = response_to_get
            .header("link")
            .trim_start_matches('<')
            .trim_end_matches(">; rel=\"next\"")
            .to_string();
        (response_to_get.json()["tags"].clone(), next)
    };

    let list = "/v2/spec/a/tags/list";
    let found = |target: &str, expected: &[&str], more: bool| {
        let (actual, next) = tags(target);
        checks.check(
            &format!("{target}: {actual} {next:?}"),
            actual == json!(expected) && next.is_empty() != more,
        );
        next
    };

    found(list, &all, false);
    let next = found(&format!("{list}?n=4"), &all[..4], true);
    found(&next, &all[4..], false);
    found(&format!("{list}?n=6"), &all, false);
    found(&format!("{list}?n=0"), &[], false);
    found(&format!("{list}?last=m"), &all[2..], false);
    found(&format!("{list}?n=1&last=one"), &[], false);
    checks.request("GET", &format!("{list}?n=many"), "", b"", (400, "UNSUPPORTED"));
}

fn check_referrers(checks: &Checks) {
    let subject = artifact("text/x", b"layer").to_string();
    let digest = Digest::of(subject.as_bytes());

    let target = format!("/v2/spec/a/referrers/{digest}");
    let list_referrers = |query: &str| {
        let response_to_get = checks.request("GET", &format!("{target}{query}"), "", b"", (200, ""));
        checks.equals("the list is an index", response_to_get.header("content-type"), INDEX_TYPE);
        let applied_filters = response_to_get.header("oci-filters-applied").to_string();
        (response_to_get.json()["manifests"].as_array().cloned().unwrap_or_default(), applied_filters)
    };

    checks.check("it has no referrers yet", list_referrers("").0.is_empty());

    let push_referrer = |kind: &str, subject: &[u8]| {
        let mut manifest = artifact(kind, b"layer");
        manifest["subject"] = descriptor(MANIFEST_TYPE, subject);
        manifest["annotations"] = json!({"of": kind});

        let text = manifest.to_string();
        let digest = Digest::of(manifest.to_string().as_bytes());
        let at = format!("/v2/spec/a/manifests/{digest}");
        let put = checks.request("PUT", &at, &content_type(MANIFEST_TYPE), text.as_bytes(), (201, ""));
        let has_subject = put.header("oci-subject") == Digest::of(subject).to_string();
        checks.check("the subject is understood", has_subject);

        let mut descriptor = descriptor(MANIFEST_TYPE, text.as_bytes());
        descriptor["artifactType"] = json!(kind);
        descriptor["annotations"] = json!({"of": kind});

        descriptor
    };

    let signature = push_referrer("text/signature", subject.as_bytes());
    let bill = push_referrer("text/bill", subject.as_bytes());
    push_referrer("text/early", b"a manifest that comes later");

    let (referrers, _) = list_referrers("");
    checks.check(&format!("both: {referrers:?}"), referrers.len() == 2 && referrers.contains(&bill));

    let (signatures, applied_filters) = list_referrers("?artifactType=text%2Fsignature");
    checks.check(&format!("{signatures:?}"), signatures == [signature]);
    checks.equals("the filter", applied_filters.as_str(), "artifactType");
    checks.check("none of that type", list_referrers("?artifactType=text/none").0.is_empty());

    // They remain referrers when an index includes them.
    let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": [bill]});
    checks.put("spec/a", "bill", INDEX_TYPE, &index);
    checks.check("still both", list_referrers("").0.len() == 2);
}

fn check_deletion(checks: &Checks) {
    let manifest = artifact("text/x", b"layer").to_string();
    let digest = Digest::of(manifest.as_bytes());
    let layer = Digest::of(b"layer");
    let at = |what: &str| format!("/v2/spec/a/{what}");
    let by_digest = at(&format!("manifests/{digest}"));

    checks.request("DELETE", &at("manifests/one"), "", b"", (202, ""));
    checks.request("GET", &at("manifests/one"), "", b"", (404, "MANIFEST_UNKNOWN"));
    checks.request("GET", &by_digest, "", b"", (200, ""));
    checks.request("DELETE", &at(&format!("blobs/{layer}")), "", b"", (405, "UNSUPPORTED"));
    checks.request(
        "PUT",
        &at("manifests/again"),
        &content_type(MANIFEST_TYPE),
        manifest.as_bytes(),
        (201, ""),
    );
    checks.request("DELETE", &by_digest, "", b"", (202, ""));
    checks.request("DELETE", &by_digest, "", b"", (404, "MANIFEST_UNKNOWN"));
    checks.request("GET", &at("manifests/again"), "", b"", (404, "MANIFEST_UNKNOWN"));
}

fn check_push_of_lost_blobs(checks: &Checks, world: &World) {
    let layer = checks.client.push_blob("spec/a", b"lost");
    checks.put("spec/a", "lost", MANIFEST_TYPE, &artifact("text/x", b"lost"));

    for host in world.testbed.hosts() {
        let _ = std::fs::remove_file(host.data_path().join("blobs/sha256").join(layer.hex()));
    }

    checks.request("HEAD", &format!("/v2/spec/a/blobs/{layer}"), "", b"", (404, "BLOB_UNKNOWN"));
    let mount = format!("/v2/spec/b/blobs/uploads/?mount={layer}&from=spec/a");
    let upload = checks.request("POST", &mount, "", b"", (202, ""));
    checks.request("DELETE", upload.header("location"), "", b"", (204, ""));
    checks.client.push_blob("spec/a", b"lost");
    checks.put("spec/a", "lost", MANIFEST_TYPE, &artifact("text/x", b"lost"));
}

/// Removes all of a user's images, and thereby the repositories.
fn remove_images_of(world: &World, user: &str) {
    for image in world.get_list(0, "images") {
        let reference = image["spec"]["reference"].as_str().unwrap();
        if reference.starts_with(&format!("registry.skein:5000/{user}/")) {
            world.run(0, &["skein", "image", "rm", reference]);
        }
    }
}

pub fn registry_follows_the_distribution_spec(world: &World) {
    for user in ["spec", "eva"] {
        world.run(0, &["sh", "-c", &format!("echo secret | skein user add {user} --password-stdin")]);
    }

    let checks = Checks { client: Client::new(world, 1, "spec:secret"), failures: RefCell::default() };
    check_authentication_and_errors(&checks, &Client::new(world, 1, ""));
    check_blob_uploads(&checks);
    check_blob_mounts(&checks, &Client::new(world, 1, "eva:secret"));
    check_manifests(&checks);
    check_tag_pagination(&checks);

    check_referrers(&checks);
    check_deletion(&checks);
    check_push_of_lost_blobs(&checks, world);
    remove_images_of(world, "spec");
    checks.request("GET", "/v2/spec/a/tags/list", "", b"", (404, "NAME_UNKNOWN"));
    world.run(0, &["skein", "user", "rm", "spec", "eva"]);

    let violations = checks.failures.take();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
