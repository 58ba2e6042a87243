//! Tests with protobuf bodies recorded from kubectl, and with malformed ones.

use serde_json::json;

use super::fuzzing::RECORDED_BODIES;
use super::*;

fn recorded(command: &str) -> Vec<u8> {
    let (_, text) = RECORDED_BODIES.iter().find(|(arguments, _)| arguments.starts_with(command)).unwrap();
    STANDARD.decode(text).unwrap()
}

/// Encodes a length-delimited field.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2, u8::try_from(bytes.len()).unwrap()], bytes].concat()
}

fn body(version: &str, kind: &str, object: &[u8]) -> Vec<u8> {
    let type_meta = [field(1, version.as_bytes()), field(2, kind.as_bytes())].concat();
    [MAGIC, &field(1, &type_meta), &field(2, object)].concat()
}

#[test]
fn a_config_map_decodes_with_string_and_binary_data() {
    let expected = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"},
        "data": {"a": "b", "txt": "hello\n"}, "binaryData": {"bin.dat": "Yf8AYg=="},
    });
    assert_eq!(decode(&recorded("configmap")).unwrap(), expected);
}

#[test]
fn a_list_in_a_map_is_unwrapped() {
    let entry = [field(1, b"key"), field(2, &[field(1, b"a"), field(1, b"b")].concat())].concat();
    let request = body("certificates.k8s.io/v1", "CertificateSigningRequest", &field(2, &field(6, &entry)));

    assert_eq!(decode(&request).unwrap()["spec"], json!({"extra": {"key": ["a", "b"]}}));
}

#[test]
fn only_explicit_zeros_are_kept() {
    let labels = json!({"app": "web"});
    let container =
        json!({"name": "nginx", "image": "nginx", "ports": [{"containerPort": 80}], "resources": {}});
    let expected = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "labels": labels},
        "spec": {
            "replicas": 0, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}}, "strategy": {},
        },
        "status": {},
    });

    assert_eq!(decode(&recorded("deployment")).unwrap(), expected);
}

#[test]
fn a_port_is_a_number_or_a_name() {
    let service = decode(&recorded("service")).unwrap();
    let ports = json!([
        {"name": "80-http", "protocol": "TCP", "port": 80, "targetPort": "http"},
        {"name": "90", "protocol": "TCP", "port": 90, "targetPort": 90},
    ]);
    assert_eq!(service["spec"], json!({"ports": ports, "selector": {"app": "s"}, "type": "ClusterIP"}));
}

#[test]
fn a_job_created_from_a_cron_job_is_owned_by_it() {
    let job = decode(&recorded("job")).unwrap();
    let owner = json!({
        "apiVersion": "batch/v1", "kind": "CronJob", "name": "cj", "controller": true,
        "uid": "7a25876c-9e2e-4da0-aeb0-4133ee85133f",
    });
    assert_eq!(job["metadata"]["ownerReferences"], json!([owner]));

    let pod = &job["spec"]["template"]["spec"];
    assert_eq!((&pod["terminationGracePeriodSeconds"], &pod["securityContext"]), (&json!(30), &json!({})));
}

#[test]
fn fields_of_an_embedded_message_are_inlined() {
    // volumes (1): name (1), volumeSource (2) with emptyDir (2).
    let volume = [field(1, b"v"), field(2, &field(2, &field(1, b"Memory")))].concat();

    // securityContext (14): supplementalGroups (4), one alone and two packed.
    let groups = [vec![4 << 3, 7], field(4, &[8, 0x81, 0x01])].concat();
    let spec = [field(1, &volume), field(14, &groups)].concat();
    let pod = decode(&body("v1", "Pod", &field(2, &spec))).unwrap();
    let expected = json!({
        "volumes": [{"name": "v", "emptyDir": {"medium": "Memory"}}],
        "securityContext": {"supplementalGroups": [7, 8, 129]},
    });
    assert_eq!(pod["spec"], expected);
}

#[test]
fn fields_of_a_twice_embedded_message_are_inlined() {
    // resourceNames (1), and ruleWithOperations (2) with operations (1) and rule (2).
    let rule = [field(1, b"apps"), field(2, b"v1"), field(3, b"deployments")].concat();
    let named_rule = [field(1, b"web"), field(2, &[field(1, b"CREATE"), field(2, &rule)].concat())].concat();

    // spec (2): matchConstraints (2): resourceRules (3).
    let object = field(2, &field(2, &field(3, &named_rule)));
    let policy =
        decode(&body("admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicy", &object)).unwrap();
    let expected = json!([{
        "resourceNames": ["web"], "operations": ["CREATE"],
        "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"],
    }]);
    assert_eq!(policy["spec"]["matchConstraints"]["resourceRules"], expected);
}

#[test]
fn times_have_json_precision() {
    let time = [1 << 3, 5, 2 << 3, 0x95, 0x9a, 0xef, 0x3a];
    // metadata (1) with creationTimestamp (8); eventTime (10).
    let event = [field(1, &field(8, &time)), field(10, &time)].concat();
    let event = decode(&body("v1", "Event", &event)).unwrap();
    assert_eq!(event["metadata"]["creationTimestamp"], "1970-01-01T00:00:05Z");
    assert_eq!(event["eventTime"], "1970-01-01T00:00:05.123456Z");
}

#[test]
fn delete_options_are_accepted_in_any_group() {
    let options = [vec![1 << 3, 0], field(4, b"Orphan"), field(5, b"All")].concat();
    let document = decode(&body("apps/v1", "DeleteOptions", &options)).unwrap();
    assert_eq!(
        (&document["gracePeriodSeconds"], &document["propagationPolicy"], &document["dryRun"]),
        (&json!(0), &json!("Orphan"), &json!(["All"]))
    );
}

#[test]
fn unknown_fields_are_skipped() {
    let object = [field(1, &field(1, b"c")), field(15, b"new"), vec![0x80 | 5, 0x7f, 1, 2, 3, 4]].concat();
    let document = decode(&body("v1", "ConfigMap", &object)).unwrap();
    assert_eq!(document["metadata"], json!({"name": "c"}));
}

#[test]
fn malformed_input_is_reported_with_its_location() {
    let problem = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
    assert_eq!(problem(b"{}"), "at byte 0: the body does not start with \"k8s\" and a zero byte");

    let complete_body = recorded("configmap");
    assert_eq!(problem(&complete_body[..40]), "at byte 23: expected 59 more bytes, found 17");

    let image = problem(&body("skein.dev/v1", "Image", b""));
    assert!(
        image.ends_with("\"Image\" of version \"skein.dev/v1\" is not supported in protobuf: send JSON"),
        "{image}"
    );

    let group = problem(&body("v1", "ConfigMap", &[1 << 3 | 3]));
    assert!(group.ends_with("invalid wire type 3"), "{group}");

    let varint_error = problem(&body("v1", "ConfigMap", &[0xff; 20]));
    assert!(varint_error.ends_with("unterminated varint"), "{varint_error}");

    let type_error = problem(&body("v1", "ConfigMap", &[2 << 3, 5]));
    assert!(type_error.ends_with("expected bytes, found a number"), "{type_error}");
}
