//! Fuzz target for protobuf bodies: no input may cause a panic or produce a field outside the schema.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::decode;
use crate::kinds::Kind;
use crate::manifest::fuzzing::Target;

/// This module's fuzz targets.
pub const TARGETS: &[Target] = &[("protobuf", bodies, check)];

/// What `kubectl` 1.32 sends for `create …`.
pub const RECORDED_BODIES: [(&str, &str); 4] = [
    (
        "configmap c --from-literal=a=b --from-file=bin.dat --from-file=txt",
        "azhzAAoPCgJ2MRIJQ29uZmlnTWFwEjsKEQoBYxIAGgAiACoAMgA4AEIAEgYKAWESAWISDQoDdHh0EgZoZWxsbwoaDwoHYmluLmRhdBIEYf8AYhoAIgA=",
    ),
    (
        "deployment web --image=nginx --replicas=0 --port=80",
        "azhzAAoVCgdhcHBzL3YxEgpEZXBsb3ltZW50ErgBCh8KA3dlYhIAGgAiACoAMgA4AEIAWgoKA2FwcBIDd2ViEoYBCAASDAoKCgNhcHASA3dlYhpsChwKABIAGgAiACoAMgA4AEIAWgoKA2FwcBIDd2ViEkwSLgoFbmdpbngSBW5naW54KgAyCgoAEAAYUCIAKgBCAGoAcgCAAQCIAQCQAQCiAQAaADIAQgBKAFIAWABgAGgAggEAigEAmgEAwgEAIgIKACgAOAAaDAgAEAAYACAAKAA4ABoAIgA=",
    ),
    (
        "service clusterip s --tcp=80:http --tcp=90",
        "azhzAAoNCgJ2MRIHU2VydmljZRJ9ChsKAXMSABoAIgAqADIAOABCAFoICgNhcHASAXMSWgoeCgc4MC1odHRwEgNUQ1AYUCIKCAEQABoEaHR0cCgAChUKAjkwEgNUQ1AYWiIGCAAQWhoAKAASCAoDYXBwEgFzGgAiCUNsdXN0ZXJJUDoAQgBSAFoAYABoABoCCgAaACIA",
    ),
    (
        "job j1 --from=cronjob/cj",
        "azhzAAoPCghiYXRjaC92MRIDSm9iEt8CCoABCgJqMRIAGgAiACoAMgA4AEIAYisKIWNyb25qb2Iua3ViZXJuZXRlcy5pby9pbnN0YW50aWF0ZRIGbWFudWFsaj8KB0Nyb25Kb2IaAmNqIiQ3YTI1ODc2Yy05ZTJlLTRkYTAtYWViMC00MTMzZWU4NTEzM2YqCGJhdGNoL3YxMAESzwEyzAEKEAoAEgAaACIAKgAyADgAQgAStwEScwoBYxIwcmVnaXN0cnkuazhzLmlvL2UyZS10ZXN0LWltYWdlcy9idXN5Ym94OjEuMzcuMC0xGgR0cnVlKgBCAGoUL2Rldi90ZXJtaW5hdGlvbi1sb2dyDElmTm90UHJlc2VudIABAIgBAJABAKIBBEZpbGUaBU5ldmVyIB4yDENsdXN0ZXJGaXJzdEIASgBSAFgAYABoAHIAggEAigEAmgERZGVmYXVsdC1zY2hlZHVsZXLCAQAaCCAAKAAwADoAGgAiAA==",
    ),
];

fn bodies() -> Vec<Vec<u8>> {
    RECORDED_BODIES.iter().filter_map(|(_, text)| STANDARD.decode(text).ok()).collect()
}

/// Checks that the decoded document survives a JSON round trip and has no unknown fields.
fn check(bytes: &[u8]) -> Result<bool, String> {
    let Ok(value) = super::decode(bytes) else { return Ok(false) };
    let text = value.to_string();
    if serde_json::from_str::<Value>(&text).ok().as_ref() != Some(&value) {
        return Err(format!("{text} decodes to a different document"));
    }

    let kind = Kind::of(value["apiVersion"].as_str().unwrap_or(""), value["kind"].as_str().unwrap_or(""));
    let unknown = kind.map(|kind| decode::decode(kind.type_name, &mut value.clone()).unknown);
    match unknown.filter(|fields| !fields.is_empty()) {
        Some(fields) => Err(format!("{text} has fields that are not in the schema: {fields:?}")),
        None => Ok(true),
    }
}
