//! Fuzz target for manifests: no input may cause a panic, and accepted input must survive a round trip.

use crate::document::yaml;
use crate::manifest;

/// A name, the seed inputs, and a check that returns whether the input was accepted, or the violation.
pub type Target = (&'static str, fn() -> Vec<Vec<u8>>, fn(&[u8]) -> Result<bool, String>);

/// This module's fuzz targets.
pub const TARGETS: &[Target] = &[("manifest", manifests, check)];

fn manifests() -> Vec<Vec<u8>> {
    let texts = [
        "%YAML 1.1\n---\napiVersion: v1\nkind: ConfigMap\nmetadata: &m\n  name: a\n  labels: {a: 'b', \"c\": d}\ndata:\n  k: |\n    a\n\n     b\n",
        "kind: List\nitems:\n- &a {apiVersion: v1, kind: Pod, metadata: {name: a}}\n- <<: [*a]\n  spec: !!str 0755\n- *a\n# end\n...\n",
        "{\"apiVersion\": \"v1\", \"kind\": \"Pod\", \"metadata\": {\"name\": \"a\", \"x\": [1, 0.5, null, true]}}\n{}\n",
    ];
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

/// Checks that parsed objects survive a round trip through YAML.
fn check(bytes: &[u8]) -> Result<bool, String> {
    let mut is_accepted = false;
    for original in manifest::parse(bytes).into_iter().flatten() {
        let text = yaml::to_string(&original.value);
        match manifest::parse(text.as_bytes()).as_slice() {
            [Ok(reparsed)] if reparsed.value == original.value => is_accepted = true,
            results => return Err(format!("{} is read as {results:?}", original.value)),
        }
    }

    Ok(is_accepted)
}
