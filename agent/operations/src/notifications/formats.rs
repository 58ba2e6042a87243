//! Turns a message into the headers and body that a receiver expects.
//!
//! Summaries may quote what users have written. They appear only in the body, and never as markup.

use api::skein_v1::{NotificationFormat, Severity};
use serde_json::json;

use super::alert::{Change, Message, Status};

/// ntfy turns a body of more than 4,096 bytes into an attachment.
const MAX_NTFY_BYTES: usize = 3_800;
/// Discord's URL for Slack's format takes 2,000 characters, including the title and the last line.
const MAX_SLACK_BYTES: usize = 1_800;
/// The digits of the cluster's ID that a title shows.
const CLUSTER_DIGITS: usize = 8;

pub struct Payload {
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

pub fn payload(format: NotificationFormat, cluster: &str, message: &Message) -> Payload {
    let title = title(cluster, message);
    let mut headers = vec![("idempotency-key", message.id.clone())];

    let (content_type, body) = match format {
        NotificationFormat::Json => {
            let body =
                json!({"id": message.id, "cluster": cluster, "title": title, "alerts": message.alerts});
            ("application/json", body.to_string())
        }
        NotificationFormat::Slack => {
            let text = format!("{title}\n{}", lines(message, MAX_SLACK_BYTES, escape_for_slack));
            let body = json!({"text": text, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false});
            ("application/json", body.to_string())
        }
        NotificationFormat::Ntfy => {
            let is_urgent = |change: &Change| {
                change.status == Status::Firing && change.alert.severity != Some(Severity::Warning)
            };
            let priority = if message.alerts.iter().any(is_urgent) { "high" } else { "default" };
            let tag = if message.count(Status::Firing) > 0 { "warning" } else { "white_check_mark" };

            headers.extend([("title", title), ("priority", priority.into()), ("tags", tag.into())]);
            ("text/plain; charset=utf-8", lines(message, MAX_NTFY_BYTES, str::to_string))
        }
    };

    headers.push(("content-type", content_type.into()));
    Payload { headers, body }
}

fn title(cluster: &str, message: &Message) -> String {
    let cluster = cluster.get(..CLUSTER_DIGITS).unwrap_or(cluster);
    let counts = match (message.count(Status::Firing), message.count(Status::Resolved)) {
        (firing, 0) => format!("{firing} firing"),
        (0, resolved) => format!("{resolved} resolved"),
        (firing, resolved) => format!("{firing} firing, {resolved} resolved"),
    };

    format!("skein cluster {cluster}: {counts}")
}

/// One line for each change, as many as fit. The most important come first, and those of one alert stay in order.
fn lines(message: &Message, max_bytes: usize, escape: fn(&str) -> String) -> String {
    let mut changes: Vec<&Change> = message.alerts.iter().collect();
    changes.sort_by_key(|change| change.alert.id.name);

    let mut lines = Vec::new();
    let mut bytes = 0;
    for (index, Change { status, time, alert }) in changes.iter().copied().enumerate() {
        let word = if *status == Status::Firing { "FIRING" } else { "RESOLVED" };
        let line = format!("{word} {time}: {}", escape(&alert.summary));

        bytes += line.len() + 1;
        if bytes > max_bytes {
            lines.push(format!("And {} more. See 'skein notifications ls'.", changes.len() - index));
            break;
        }
        lines.push(line);
    }

    lines.join("\n")
}

/// Slack's mentions and links need angle brackets. Servers that accept its format, such as Mattermost, also act on
/// `@name` and on Markdown links, which a zero-width space breaks.
fn escape_for_slack(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('@', "@\u{200b}").replace("](", "]\u{200b}(")
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::Value;

    use super::*;
    use crate::notifications::alert::{Alert, AlertId, AlertName};

    const CLUSTER: &str = "0123456789abcdef";

    fn change(status: Status, name: AlertName, summary: &str) -> Change {
        let id = AlertId { name, subject: "node/a".into() };
        Change { status, time: Timestamp::UNIX_EPOCH, alert: Alert::new(id, "Dead", summary) }
    }

    fn message(alerts: Vec<Change>) -> Message {
        Message { id: "r-1".into(), alerts }
    }

    #[test]
    fn json_has_the_documented_fields() {
        let message = message(vec![change(Status::Resolved, AlertName::NodeDown, "Down.")]);
        let body: Value = payload(NotificationFormat::Json, CLUSTER, &message).body.parse().unwrap();

        let alert = json!({
            "status": "resolved", "time": "1970-01-01T00:00:00Z", "name": "NodeDown", "subject": "node/a",
            "reason": "Dead", "summary": "Down.",
        });
        let title = "skein cluster 01234567: 1 resolved";
        assert_eq!(body, json!({"id": "r-1", "cluster": CLUSTER, "title": title, "alerts": [alert]}));
    }

    #[test]
    fn slack_gets_no_mentions_or_links() {
        let summary = "<!channel> @here <https://a.test|b> [c](https://a.test) &lt;";
        let message = message(vec![change(Status::Firing, AlertName::RolloutFailed, summary)]);
        let body: Value = payload(NotificationFormat::Slack, CLUSTER, &message).body.parse().unwrap();

        let text = body["text"].as_str().unwrap();
        assert!(text.contains("&lt;!channel&gt;") && text.ends_with("&amp;lt;"), "{text}");
        assert!(["<", ">", "@here", "]("].iter().all(|markup| !text.contains(markup)), "{text}");
        assert_eq!(body["mrkdwn"], false);
    }

    #[test]
    fn slack_gets_fewer_than_2000_characters_also_after_escaping() {
        for summary in ["x".repeat(140), "&<".repeat(100), "&".repeat(600)] {
            let changes = vec![change(Status::Firing, AlertName::RolloutFailed, &summary); 50];
            let body: Value =
                payload(NotificationFormat::Slack, CLUSTER, &message(changes)).body.parse().unwrap();

            let text = body["text"].as_str().unwrap();
            assert!(text.len() < 2_000 && text.contains("more. See"), "{text}");
        }
    }

    #[test]
    fn ntfy_gets_a_short_body_and_no_summary_in_a_header() {
        let mut changes = vec![change(Status::Firing, AlertName::RolloutFailed, &"x".repeat(600)); 49];
        changes.push(change(Status::Resolved, AlertName::NodeDown, "Down."));
        let Payload { headers, body } = payload(NotificationFormat::Ntfy, CLUSTER, &message(changes));

        assert!(body.len() < 4_096 && body.starts_with("RESOLVED 1970-01-01T00:00:00Z: Down.\n"), "{body}");
        assert!(body.ends_with("And 44 more. See 'skein notifications ls'."), "{body}");
        assert!(headers.contains(&("title", "skein cluster 01234567: 49 firing, 1 resolved".into())));
        assert!(headers.iter().all(|(_, value)| !value.contains("xx")));
    }
}
