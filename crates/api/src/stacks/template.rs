//! Expands the part of Go's template language that files for Swarm use: fields, strings, pipelines, `if` and a few functions.
//!
//! Branches that are not taken are evaluated too, so one expansion finds the mistakes of all.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::go_template::{self, Branch, Keyword, Part, Term};

const MAX_BYTES: usize = 1 << 20;
/// Each word may have a value of that size.
const MAX_WORDS: usize = 64;
const FIELD_HINT: &str = "use a field such as .Service.Name, .Node.Hostname or .Task.Slot";

/// What a template can refer to.
#[derive(Clone, Copy)]
pub struct Values<'a> {
    /// `STACK_SERVICE`.
    pub service: &'a str,
    pub labels: &'a BTreeMap<String, String>,
    pub node: &'a str,
    pub architecture: &'a str,
    pub task_id: &'a str,
    pub slot: &'a str,
    /// Only the content of secrets and configs has these functions.
    pub lookup: Option<Lookup<'a>>,
}

pub type Lookup<'a> = &'a dyn Fn(Source, &str) -> Option<String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Variable,
    Secret,
    Config,
}

/// What a term evaluates to.
#[derive(Clone, PartialEq)]
enum Datum {
    Text(String),
    Bool(bool),
    Labels,
}

/// Whether a text refers to Swarm's values. Programs have templates of their own, which must stay as they are.
pub fn is_used_in(text: &str) -> bool {
    let actions = text.split("{{").skip(1).filter_map(|rest| rest.split("}}").next());
    let mut words = actions.flat_map(|action| action.split([' ', '(']));
    words.any(|word| [".Node.", ".Service.", ".Task."].iter().any(|prefix| word.starts_with(prefix)))
}

impl Values<'_> {
    /// An error is a message for the user.
    pub fn expand(&self, text: &str) -> Result<String, String> {
        let mut output = String::new();
        self.write(&go_template::parse(text, MAX_WORDS)?, true, &mut output)?;

        Ok(output)
    }

    fn write(&self, parts: &[Part], is_shown: bool, output: &mut String) -> Result<(), String> {
        for part in parts {
            let text = match part {
                Part::Text(text) => text,
                Part::Output(term) => &self.print(&self.evaluate(term)?),
                Part::Block { branches, otherwise } => {
                    self.write_block(branches, otherwise, is_shown, output)?;
                    continue;
                }
            };

            if is_shown {
                *output = limited(std::mem::take(output) + text)?;
            }
        }

        Ok(())
    }

    fn write_block(
        &self,
        branches: &[Branch],
        otherwise: &[Part],
        is_shown: bool,
        output: &mut String,
    ) -> Result<(), String> {
        let mut is_undecided = is_shown;

        for Branch { keyword, names, term, body } in branches {
            if *keyword != Keyword::If || !names.is_empty() {
                return Err("range, with and variables are not supported: use if".into());
            }

            let is_taken = self.evaluate(term)?.is_true() && is_undecided;
            self.write(body, is_taken, output)?;
            is_undecided &= !is_taken;
        }

        self.write(otherwise, is_undecided, output)
    }

    fn evaluate(&self, term: &Term) -> Result<Datum, String> {
        match term {
            Term::Literal(Value::String(text)) => Ok(Datum::Text(text.clone())),
            Term::Literal(other) => Err(format!("unexpected {other}: put text and numbers in quotes")),
            Term::Field(base, path) if **base == Term::Variable(String::new()) => {
                self.field(&format!(".{}", path.join(".")))
            }
            Term::Field(..) | Term::Variable(_) => Err(format!("a value is unknown: {FIELD_HINT}")),
            Term::Call(function, terms) => {
                let arguments: Result<Vec<_>, _> = terms.iter().map(|term| self.evaluate(term)).collect();
                self.call(function, &arguments?)
            }
        }
    }

    fn field(&self, name: &str) -> Result<Datum, String> {
        Ok(Datum::Text(match name {
            ".Service.Name" | ".Service.ID" => self.service.into(),
            ".Service.Labels" => return Ok(Datum::Labels),
            ".Node.Hostname" | ".Node.ID" => self.node.into(),
            ".Node.Platform.Architecture" => self.architecture.into(),
            ".Node.Platform.OS" => "linux".into(),
            ".Task.ID" => self.task_id.into(),
            ".Task.Name" => format!("{}.{}.{}", self.service, self.slot, self.task_id),
            ".Task.Slot" => self.slot.into(),
            _ => {
                let label = name.strip_prefix(".Service.Labels.").and_then(|key| self.labels.get(key));
                label.cloned().ok_or_else(|| format!("{name} is unknown: {FIELD_HINT}"))?
            }
        }))
    }

    fn call(&self, function: &str, arguments: &[Datum]) -> Result<Datum, String> {
        let look_up = |source, name: &str| {
            let lookup = self.lookup.ok_or_else(|| format!("only secrets and configs can use {function}"))?;
            lookup(source, name)
                .ok_or_else(|| format!("the service has no {function} with the target {name:?}"))
        };

        Ok(match (function, arguments) {
            ("index", [Datum::Labels, Datum::Text(key)]) => {
                Datum::Text(self.labels.get(key).cloned().unwrap_or_default())
            }
            ("env", [Datum::Text(name)]) => Datum::Text(look_up(Source::Variable, name)?),
            ("secret", [Datum::Text(name)]) => Datum::Text(look_up(Source::Secret, name)?),
            ("config", [Datum::Text(name)]) => Datum::Text(look_up(Source::Config, name)?),
            ("eq", [first, others @ ..]) if !others.is_empty() => Datum::Bool(others.contains(first)),
            ("ne", [first, second]) => Datum::Bool(first != second),
            ("not", [only]) => Datum::Bool(!only.is_true()),
            ("and", [others @ .., last]) => {
                others.iter().find(|datum| !datum.is_true()).unwrap_or(last).clone()
            }
            ("or", [others @ .., last]) => {
                others.iter().find(|datum| datum.is_true()).unwrap_or(last).clone()
            }
            ("print", data) => Datum::Text(limited(data.iter().map(|datum| self.print(datum)).collect())?),
            ("printf", [Datum::Text(format), data @ ..]) => Datum::Text(self.format(format, data)?),
            _ => {
                return Err(format!(
                    "{function} is not supported, or not with these arguments: use if, index, eq, ne, not, and, or, print, printf, env, secret or config"
                ));
            }
        })
    }

    fn format(&self, format: &str, data: &[Datum]) -> Result<String, String> {
        let format = format.replace("%v", "%s");
        if format.matches('%').count() != data.len() || format.matches("%s").count() != data.len() {
            return Err("printf needs one %s or %v for each argument, and supports no other verb".into());
        }

        let mut texts = data.iter().map(|datum| self.print(datum));
        limited(
            format.split("%s").flat_map(|part| [part.to_owned(), texts.next().unwrap_or_default()]).collect(),
        )
    }

    fn print(&self, datum: &Datum) -> String {
        match datum {
            Datum::Text(text) => text.clone(),
            Datum::Bool(value) => value.to_string(),
            Datum::Labels => {
                let pairs: Vec<String> =
                    self.labels.iter().map(|(key, value)| format!("{key}:{value}")).collect();
                format!("map[{}]", pairs.join(" "))
            }
        }
    }
}

impl Datum {
    fn is_true(&self) -> bool {
        match self {
            Datum::Text(text) => !text.is_empty(),
            Datum::Bool(value) => *value,
            Datum::Labels => true,
        }
    }
}

fn limited(text: String) -> Result<String, String> {
    if text.len() > MAX_BYTES { Err("the result is larger than 1 MiB".into()) } else { Ok(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLES: [(&str, &str); 7] = [
        ("n-{{.Task.Slot}}.{{ .Node.Hostname }}", "n-2.host1"),
        ("{{.Task.Name}} é {{- /* it's \" */ -}} !", "s_db.2.abc é!"),
        (r#"{{index .Service.Labels "tier"}}{{.Service.Labels}}"#, "backmap[tier:back]"),
        (r#"{{if eq .Task.Slot "1"}}a{{else if not (env "")}}b{{else}}c{{end}}"#, "b"),
        (r#"{{if ""}}{{if ""}}a{{else}}b{{end}}{{end}}"#, ""),
        (r#"{{.Task.Slot | printf "%s-%v." (or "" `x`)}}"#, "x-2."),
        (r#"{{"{{\"}}"}}{{secret "key"}}"#, "{{\"}}key"),
    ];

    fn expand(text: &str) -> Result<String, String> {
        let values = Values {
            service: "s_db",
            labels: &[("tier".into(), "back".into())].into(),
            node: "host1",
            architecture: "x86_64",
            task_id: "abc",
            slot: "2",
            lookup: Some(&|_, name| Some(name.into())),
        };
        values.expand(text)
    }

    #[test]
    fn templates_expand_as_in_go() {
        for (text, expected) in EXAMPLES {
            assert_eq!(expand(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn mistakes_and_excessive_input_are_errors() {
        let deep = format!("{{{{{}}}}}", "(".repeat(100_000));
        let large = "{{.Service.Name}}".repeat(MAX_BYTES / 4 + 1);

        for text in
            ["{{", "{{}}", "{{.Task.slot}}", "{{end}}", "{{if ``}}", "{{(``}}", "{{range ``}}", &deep, &large]
        {
            assert!(expand(text).is_err(), "{text:.20}");
        }
    }

    #[test]
    fn truncated_and_mutated_templates_have_a_short_result_or_an_error() {
        for (text, _) in EXAMPLES {
            for (index, character) in text.char_indices() {
                let tail = &text[index + character.len_utf8()..];
                for (insertion, tail) in
                    [("", ""), ("", tail), ("é", tail), ("\"", tail), (")", tail), ("}}", tail)]
                {
                    let result = expand(&[&text[..index], insertion, tail].concat());
                    assert!(result.unwrap_or_default().len() < 100);
                }
            }
        }
    }

    #[test]
    fn templates_of_other_programs_are_not_swarms() {
        assert!(["{{ .Task.Slot }}", "{{index .Service.Labels `a`}}"].into_iter().all(is_used_in));
        assert!(!["{{.Name}} .Task.Slot", "{{.Event.Node.Name}}"].into_iter().any(is_used_in));
    }
}
