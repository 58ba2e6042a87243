//! The instructions that change only the image's configuration, such as ENV and CMD.

use jiff::SignedDuration;
use serde_json::{Value, json};

use super::Draft;
use crate::config::parse_signal;
use crate::dockerfile::{self, Instruction, words};

impl Draft {
    /// Applies configuration instructions, as given to `commit --change`.
    pub fn change(&mut self, text: &str) -> Result<(), String> {
        dockerfile::parse(text)
            .map_err(|error| error.message)?
            .iter()
            .try_for_each(|step| self.apply_instruction(step))
    }

    pub(super) fn apply_instruction(&mut self, step: &Instruction) -> Result<(), String> {
        let scope = self.scope(step.escape);
        let arguments = step.arguments.as_str();
        match step.keyword {
            "ENV" => {
                for (name, value) in &scope.expand_pairs(arguments)? {
                    self.set_variable(name, value);
                }
            }
            "LABEL" => {
                for (name, value) in &scope.expand_pairs(arguments)? {
                    self.insert_into_map("Labels", name, json!(value));
                }
            }
            "VOLUME" => {
                for path in &scope.expand_list(arguments)? {
                    self.insert_into_map("Volumes", path, json!({}));
                }
            }
            "EXPOSE" => {
                for word in scope.expand_word(arguments)?.split_whitespace() {
                    let ports = expand_ports(word)
                        .ok_or(format!("invalid port {word}: use a form such as 80, 53/udp or 8000-8010"))?;
                    for port in &ports {
                        self.insert_into_map("ExposedPorts", port, json!({}));
                    }
                }
            }
            "MAINTAINER" => self.author = Some(arguments.into()),
            "USER" => self.put_setting("User", json!(scope.expand_word(arguments)?)),
            "WORKDIR" => {
                self.put_setting("WorkingDir", json!(self.absolute_path(&scope.expand_word(arguments)?)))
            }
            "STOPSIGNAL" => {
                let signal = scope.expand_word(arguments)?;
                parse_signal(&signal)
                    .ok_or(format!("invalid signal {signal}: use a name such as SIGTERM or SIGQUIT"))?;
                self.put_setting("StopSignal", json!(signal));
            }
            "SHELL" => {
                let shell = words::parse_json_list(arguments).filter(|words| !words.is_empty());
                self.put_setting(
                    "Shell",
                    json!(shell.ok_or(r#"SHELL takes a list such as ["/bin/bash", "-c"]"#)?),
                );
            }
            "CMD" => {
                self.has_own_command = true;
                self.put_setting("Cmd", json!(self.command(arguments)));
            }
            "ENTRYPOINT" => {
                // An inherited `Cmd` holds arguments for the old entrypoint.
                if !self.has_own_command {
                    self.settings.remove("Cmd");
                }
                self.put_setting("Entrypoint", json!(self.command(arguments)));
            }
            "HEALTHCHECK" => self.put_setting("Healthcheck", health_check(step)?),
            "ONBUILD" => {
                let trigger = step.with_heredocs();
                let instructions = dockerfile::parse(&trigger).map_err(|error| error.message)?;
                if let Some(forbidden) = instructions
                    .iter()
                    .find(|instructions| matches!(instructions.keyword, "ONBUILD" | "FROM" | "MAINTAINER"))
                {
                    return Err(format!("{} cannot follow ONBUILD", forbidden.keyword));
                }

                self.put_setting("OnBuild", json!([self.list_setting("OnBuild"), vec![trigger]].concat()));
            }
            other => {
                return Err(format!(
                    "{other} is not allowed here: use an instruction such as CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, USER or WORKDIR"
                ));
            }
        }

        Ok(())
    }

    fn put_setting(&mut self, setting: &str, value: Value) {
        self.settings.insert(setting.into(), value);
    }

    /// Parses a command: a JSON list is used as is (exec form), and anything else runs in the shell.
    pub(super) fn command(&self, text: &str) -> Vec<String> {
        if let Some(words) = words::parse_json_list(text) {
            return words;
        }

        let mut command = self.list_setting("Shell");
        if command.is_empty() {
            command = vec!["/bin/sh".into(), "-c".into()];
        }
        command.push(text.into());
        command
    }
}

fn expand_ports(word: &str) -> Option<Vec<String>> {
    // In `8080:80`, the host port is ignored.
    let word = word.rsplit(':').next()?.to_lowercase();
    let (range, protocol) = word.split_once('/').unwrap_or((&word, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let range = first.parse::<u16>().ok()?..=last.parse().ok()?;

    (["tcp", "udp", "sctp"].contains(&protocol) && !range.is_empty())
        .then(|| range.map(|port| format!("{port}/{protocol}")).collect())
}

fn health_check(step: &Instruction) -> Result<Value, String> {
    let (word, command) = words::split_first(&step.arguments, step.escape);
    let test = match (word.to_uppercase().as_str(), words::parse_json_list(command)) {
        ("NONE", _) => json!(["NONE"]),
        ("CMD", Some(words)) => json!([vec!["CMD".into()], words].concat()),
        ("CMD", None) if !command.is_empty() => json!(["CMD-SHELL", command]),
        _ => return Err("expected HEALTHCHECK CMD COMMAND or HEALTHCHECK NONE".into()),
    };

    let mut check = json!({"Test": test});
    for (flag, value) in &step.flags {
        // `start-period` becomes `StartPeriod`.
        let field: String = flag.split('-').map(|part| part[..1].to_uppercase() + &part[1..]).collect();
        let number = match flag.as_str() {
            "retries" => value.parse().ok(),
            _ => value.parse::<SignedDuration>().ok().and_then(|time| u64::try_from(time.as_nanos()).ok()),
        };
        check[field] = json!(number.ok_or(format!(
            "invalid --{flag}={value}: use a duration such as 30s or 1m30s, or a number for retries"
        ))?);
    }

    Ok(check)
}
