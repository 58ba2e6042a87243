//! Follows each admission webhook of a configuration to its Service.

use api::Object;
use api::skein_v1::Health;
use api::typed::ValidatingWebhookConfiguration;

use crate::finding::{Cause, Finding};
use crate::paths::{self, Backend, Client};
use crate::reader::Reader;

const DEFAULT_PORT: i64 = 443;

/// A mutating configuration has the same fields.
pub fn examine(reader: &Reader<'_>, configuration: &Object) -> Finding {
    let mut causes = Vec::new();

    for webhook in ValidatingWebhookConfiguration::of(configuration).webhooks() {
        let name = webhook.name();
        let service = webhook.client_config().service();
        if !service.exists() {
            causes.push(Cause::new(
                Health::Unknown,
                "NoEvidence",
                &format!("The URL of webhook {name} is not checked"),
            ));
            continue;
        }

        let port = service.port().unwrap_or(DEFAULT_PORT).to_string();
        let backend = Backend { namespace: service.namespace(), service: service.name(), port };
        let is_optional = webhook.failure_policy() == Some("Ignore");
        let effect = if is_optional { "is skipped" } else { "blocks the requests that it matches" };

        for cause in paths::outage(reader, &backend, Client::ApiServer) {
            let message = format!("Webhook {name} {effect}. {}", cause.message());
            let cause = if cause.health().is_fault() { cause.reworded(&message) } else { cause };
            causes.push(if is_optional { cause.at_most_degraded() } else { cause });
        }
    }

    Finding::new(
        if causes.is_empty() { "its Services have ready endpoints" } else { "a webhook may be unavailable" },
        causes,
    )
}
