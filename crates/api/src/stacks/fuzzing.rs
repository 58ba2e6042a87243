//! Fuzz target for Swarm's templates, which the controllers and the nodes expand.

use super::template::Values;
use crate::manifest::fuzzing::Target;

pub const TARGETS: &[Target] = &[("stack-template", templates, check)];

fn templates() -> Vec<Vec<u8>> {
    let texts = [
        r#"n-{{.Task.Slot}} é {{- /* " */ -}} {{index .Service.Labels "tier"}}"#,
        r#"{{if eq .Task.Slot "1"}}a{{else if not (env "")}}b{{else}}{{secret "\"}}"}}{{end}}"#,
        r#"{{.Node.Hostname | printf "%s-%v." (or "" `x`)}}"#,
    ];
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

/// Checks that text without an action stays as it is.
fn check(bytes: &[u8]) -> Result<bool, String> {
    let text = String::from_utf8_lossy(bytes);
    let values = Values {
        service: "shop_db",
        labels: &[("tier".into(), "back".into())].into(),
        node: "host1",
        architecture: "x86_64",
        task_id: "abc",
        slot: "2",
        lookup: Some(&|_, name| Some(name.into())),
    };

    match values.expand(&text) {
        Ok(result) if !text.contains("{{") && result != text => Err(format!("{text:?} becomes {result:?}")),
        result => Ok(result.is_ok()),
    }
}
