//! The cost of authentication and authorization: the same requests with a service account's token among many
//! bindings, and with an administrator's certificate, which no role is checked for.

use std::sync::Arc;

use serde_json::{Value, json};

use super::client::{Client, Endpoint, RequestError};
use crate::bench::store::skein::without_certificate;

const BINDING_COUNT: usize = 1000;
const RBAC_PATH: &str = "/apis/rbac.authorization.k8s.io/v1";
const SERVICE_ACCOUNTS_PATH: &str = "/api/v1/namespaces/default/serviceaccounts";

/// Creates the bindings, and returns an endpoint for an account that the last of them allows to run the benchmark.
pub async fn populate(admin: &Endpoint) -> Result<Endpoint, RequestError> {
    let client = Client::connect(admin).await?;
    client.create(SERVICE_ACCOUNTS_PATH, json!({"metadata": {"name": "bench"}}).to_string()).await?;

    let rule = json!({"apiGroups": [""], "resources": ["namespaces", "configmaps"], "verbs": ["create", "get", "list", "watch"]});
    let role = json!({"metadata": {"name": "bench"}, "rules": [rule]});
    client.create(&format!("{RBAC_PATH}/clusterroles"), role.to_string()).await?;

    for number in 1..=BINDING_COUNT {
        let account = if number == BINDING_COUNT { "bench".into() } else { format!("other-{number}") };
        let binding = json!({
            "metadata": {"name": format!("bench-{number:04}")}, "roleRef": {"kind": "ClusterRole", "name": "bench"},
            "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": account}],
        });
        client.create(&format!("{RBAC_PATH}/clusterrolebindings"), binding.to_string()).await?;
    }

    let token_request = client
        .create(&format!("{SERVICE_ACCOUNTS_PATH}/bench/token"), json!({"spec": {}}).to_string())
        .await?;
    let token_request: Value = serde_json::from_slice(&token_request)?;
    let tls = without_certificate(&admin.tls);
    let authorization = Some(format!("Bearer {}", token_request["status"]["token"].as_str().unwrap_or("")));

    Ok(Endpoint { address: admin.address, tls: Arc::new(tls), authorization })
}
