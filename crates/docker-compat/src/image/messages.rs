//! Translates the progress of pulls, pushes and builds into the messages that Docker's clients display.

use serde_json::{Value, json};

use super::{familiar_name, registry_digest, text};

pub fn error_messages(message: &str) -> Vec<Value> {
    vec![json!({"error": message, "errorDetail": {"message": message}})]
}

fn short_id(digest: &str) -> String {
    digest.trim_start_matches("sha256:").chars().take(12).collect()
}

/// `verb` describes a layer in transfer: `Downloading` or `Pushing`.
pub fn transfer_messages(line: &Value, verb: &str) -> Vec<Value> {
    if line["error"].is_object() {
        return error_messages(text(line, "/error/message"));
    }

    let layers = line["layers"].as_array().into_iter().flatten().map(|layer| {
        let (status, detail) = match (text(layer, "/stage"), verb) {
            ("moving", _) => (verb, json!({"current": layer["moved"], "total": layer["size"]})),
            ("done", "Pushing") => ("Pushed", json!({})),
            ("done", _) => ("Pull complete", json!({})),
            ("there", _) => ("Already exists", json!({})),
            _ => ("Waiting", json!({})),
        };

        json!({"id": short_id(text(layer, "/digest")), "status": status, "progressDetail": detail})
    });

    let mut messages: Vec<Value> = layers.collect();
    if let Some(image) = line.get("image") {
        let result = if line["isNew"] == true { "Downloaded newer image" } else { "Image is up to date" };
        messages.push(json!({"status": format!("Digest: {}", registry_digest(image))}));
        messages.push(json!({"status": format!("Status: {result} for {}", familiar_name(text(image, "/spec/reference")))}));
    } else if let Some(digest) = line["digest"].as_str() {
        messages.push(
            json!({"status": format!("{}: digest: {digest} size: {}", text(line, "/tag"), line["size"])}),
        );
        messages.push(json!({"progressDetail": {}, "aux": {"Tag": line["tag"], "Digest": digest, "Size": line["size"]}}));
    }

    messages
}

/// `file` is the name of the Dockerfile.
pub fn build_messages(line: &Value, file: &str, tags: &[String], is_quiet: bool) -> Vec<Value> {
    let stream = |text: &str| json!({"stream": format!("{}\n", text.trim_end_matches('\n'))});
    let field = |name: &str| line[name].as_str();
    match (field("error"), field("id")) {
        (Some(why), _) if line["line"] == 0 => error_messages(why),
        (Some(why), _) => error_messages(&format!("{file}:{}: {why}", line["line"])),
        (_, Some(id)) if is_quiet => vec![stream(id)],
        (_, Some(id)) => {
            let success_messages =
                [json!({"aux": {"ID": id}}), stream(&format!("Successfully built {}", short_id(id)))];
            success_messages
                .into_iter()
                .chain(tags.iter().map(|tag| stream(&format!("Successfully tagged {tag}"))))
                .collect()
        }
        _ if is_quiet => Vec::new(),
        _ => vec![stream(field("step").or(field("output")).unwrap_or(" ---> Using cache"))],
    }
}
