//! The cost of CustomResourceDefinitions: a cluster with many large ones, each in use, beside a cluster with none.

use serde_json::{Value, json};

use super::client::{Client, Endpoint, RequestError};

pub const COUNT: usize = 100;

/// About 250 kB of JSON and 1,500 fields. Like a real operator's schema, it consists mostly of descriptions.
fn schema(seed: usize) -> Value {
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    let field = |group, number| {
        let description =
            format!("Field {seed}.{group}.{number}. {}", "It has a long description. ".repeat(4));
        (format!("field{number}"), json!({"type": "string", "description": description}))
    };

    let group = |group| {
        let mut schema = object((0..20).map(|number| field(group, number)).collect());
        if group < 5 {
            schema["x-kubernetes-validations"] =
                json!([{"rule": format!("!has(self.field0) || self.field0 != '{seed}.{group}'")}]);
        }
        (format!("group{group}"), schema)
    };

    object(json!({"spec": object((0..74).map(group).collect())}))
}

/// Creates the definitions and an object of each, and returns their total size in bytes.
pub async fn populate(endpoint: &Endpoint) -> Result<usize, RequestError> {
    let client = Client::connect(endpoint).await?;
    let mut total_bytes = 0;
    for number in 0..COUNT {
        let group = format!("group{}.test", number / 10);
        let plural = format!("kind{number}s");
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema(number)}});
        let names = json!({"plural": plural, "kind": format!("Kind{number}")});
        let spec = json!({"group": group, "scope": "Cluster", "names": names, "versions": [version]});
        let definition = json!({"metadata": {"name": format!("{plural}.{group}")}, "spec": spec}).to_string();
        total_bytes += definition.len();
        client.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await?;

        let object = json!({"metadata": {"name": "a"}, "spec": {"group0": {"field0": "a"}}});
        client.create(&format!("/apis/{group}/v1/{plural}"), object.to_string()).await?;
    }

    client.get("/apis").await?;
    Ok(total_bytes)
}
