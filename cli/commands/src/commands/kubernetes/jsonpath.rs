//! kubectl's JSONPath templates: text with `{.path}`, `{"literal"}` and `{range .items[*]}…{end}`.

use api::jsonpath::{closing_bracket_end, query};
use serde_json::Value;
use serde_json_path::JsonPath;

/// A parsed template.
#[derive(Debug, Clone)]
pub struct Template(Vec<Part>);

#[derive(Debug, Clone)]
enum Part {
    Text(String),
    Values(Path),
    Range(Path, Vec<Part>),
}

/// One path, with or without its braces.
#[derive(Debug, Clone)]
pub struct Path(JsonPath);

impl Path {
    pub fn parse(text: &str) -> Result<Path, String> {
        let bare = text.trim();
        let bare = bare.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(bare);
        let invalid = |reason: &dyn std::fmt::Display| {
            format!(
                "invalid JSONPath {text:?} ({reason}): use a path such as .metadata.name or .spec.containers[*].image"
            )
        };

        let query = query(bare).ok_or_else(|| invalid(&"unclosed bracket or quote"))?;
        JsonPath::parse(&query).map(Path).map_err(|error| invalid(&error))
    }

    pub fn find<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        self.0.query(value).all()
    }

    /// All matches, joined by `separator`.
    pub fn text(&self, value: &Value, separator: &str) -> Option<String> {
        let matches: Vec<String> = self.find(value).into_iter().map(plain).collect();
        (!matches.is_empty()).then(|| matches.join(separator))
    }
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), String::from)
}

impl Template {
    pub fn parse(text: &str) -> Result<Template, String> {
        if !text.contains('{') {
            return Ok(Template(vec![Part::Values(Path::parse(text)?)]));
        }

        // The parts of each range that is open, outermost first.
        let mut open_ranges = vec![Vec::new()];
        let mut ranges = Vec::new();
        let mut rest = text;
        while let Some((before, _)) = rest.split_once('{') {
            let end = closing_bracket_end(&rest[before.len()..], '{', '}');
            let end = before.len() + end.ok_or_else(|| format!("{text:?}: unclosed '{{'"))?;
            let action = rest[before.len() + 1..end - 1].trim();
            rest = &rest[end..];

            let mut parts = open_ranges.pop().unwrap_or_default();
            if !before.is_empty() {
                parts.push(Part::Text(before.into()));
            }

            if let Some(path) = action.strip_prefix("range ") {
                ranges.push(Path::parse(path)?);
                open_ranges.extend([parts, Vec::new()]);
                continue;
            }

            if action == "end" {
                let (Some(path), Some(mut outer)) = (ranges.pop(), open_ranges.pop()) else {
                    return Err(format!("{text:?}: an {{end}} has no {{range …}}"));
                };

                outer.push(Part::Range(path, parts));
                open_ranges.push(outer);
                continue;
            }

            parts.push(match action.strip_prefix(['"', '\'']) {
                Some(quoted) => Part::Text(literal(quoted)),
                None => Part::Values(Path::parse(action)?),
            });
            open_ranges.push(parts);
        }

        let mut parts = open_ranges.pop().unwrap_or_default();
        if !ranges.is_empty() {
            return Err(format!("{text:?}: a {{range …}} has no {{end}}"));
        }
        if !rest.is_empty() {
            parts.push(Part::Text(rest.into()));
        }

        Ok(Template(parts))
    }

    /// As in kubectl, a path without a match produces no text.
    pub fn render(&self, value: &Value) -> String {
        render_parts(&self.0, value)
    }
}

fn render_parts(parts: &[Part], value: &Value) -> String {
    let fill = |part: &Part| match part {
        Part::Text(text) => text.clone(),
        Part::Values(path) => path.text(value, " ").unwrap_or_default(),
        Part::Range(path, inner) => {
            path.find(value).into_iter().map(|item| render_parts(inner, item)).collect::<String>()
        }
    };

    parts.iter().map(fill).collect()
}

/// Unescapes the text after an opening quote, up to the closing one.
fn literal(quoted: &str) -> String {
    let inner = &quoted[..quoted.len().saturating_sub(1)];
    let mut text = String::new();
    let mut letters = inner.chars();
    while let Some(letter) = letters.next() {
        if letter != '\\' {
            text.push(letter);
            continue;
        }

        match letters.next() {
            Some('n') => text.push('\n'),
            Some('t') => text.push('\t'),
            Some('r') => text.push('\r'),
            other => text.extend(other),
        }
    }

    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates_read_as_kubectl_users_write_them() {
        let pods = json!({"items": [
            {"metadata": {"name": "a", "labels": {"app.kubernetes.io/name": "x"}}, "spec": {"containers": [{"image": "i"}, {"image": "j"}]},
             "status": {"host-ip": 1, "conditions": [{"type": "Ready", "status": "True"}, {"type": "Other", "status": "False"}]}},
            {"metadata": {"name": "b"}, "status": {"conditions": []}},
        ]});

        for (template, text) in [
            ("{.items[*].metadata.name}", "a b"),
            (".items[0].metadata.name", "a"),
            ("{$.items[-1:].metadata.name}", "b"),
            ("{.items[0].spec.containers[*].image} !", "i j !"),
            (r"{.items[0].metadata.labels.app\.kubernetes\.io/name}", "x"),
            ("{.items[0].status.host-ip}", "1"),
            (
                r#"{range .items[*]}{.metadata.name}{"\t"}{.spec.containers[0].image}{"\n"}{end}"#,
                "a\ti\nb\t\n",
            ),
            (r#"{range .items[*]}<{range .spec.containers[*]}{.image},{end}>{end}"#, "<i,j,><>"),
            (r#"{.items[0].status.conditions[?(@.type=="Ready")].status}"#, "True"),
            (r#"{.items[*].metadata['name','labels']}"#, r#"a {"app.kubernetes.io/name":"x"} b"#),
            ("{..image}", "i j"),
            ("{.nothing.there}", ""),
        ] {
            assert_eq!(Template::parse(template).unwrap().render(&pods), text, "{template}");
        }

        for (template, words) in [
            ("{.a", "unclosed '{'"),
            ("{range .a}x", "has no {end}"),
            ("x{end}", "has no {range"),
            ("{.a[}", "unclosed bracket"),
            ("{.a[?]}", "invalid JSONPath"),
        ] {
            let message = Template::parse(template).unwrap_err();
            assert!(message.contains(words), "{message}");
        }
    }
}
