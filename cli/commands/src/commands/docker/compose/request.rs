//! Reads what a Compose command says about builds: for which services, when, and with which flags.

use std::ffi::OsString;
use std::ops::Range;

/// The flags of the building commands that take a value, besides `--pull`.
const VALUE_FLAGS: &[&str] = &[
    "--attach",
    "--build-arg",
    "--builder",
    "--cap-add",
    "--cap-drop",
    "--entrypoint",
    "--env",
    "--env-from-file",
    "--exit-code-from",
    "--label",
    "--memory",
    "--name",
    "--no-attach",
    "--progress",
    "--provenance",
    "--publish",
    "--sbom",
    "--scale",
    "--ssh",
    "--timeout",
    "--user",
    "--volume",
    "--wait-timeout",
    "--workdir",
];

struct Flag {
    name: String,
    value: Option<String>,
    /// Its words in the command.
    words: Range<usize>,
}

pub struct Request {
    verb: String,
    /// Empty for all services.
    pub services: Vec<String>,
    flags: Vec<Flag>,
}

impl Request {
    pub fn parse(command: &[OsString]) -> Request {
        let mut words = command.iter().map(|word| word.to_string_lossy().into_owned()).enumerate();
        let (_, verb) = words.next().unwrap_or_default();
        let mut request = Request { verb, services: Vec::new(), flags: Vec::new() };

        while let Some((start, word)) = words.next() {
            let (name, value) =
                word.split_once('=').map_or((&*word, None), |(name, value)| (name, Some(value)));
            if word.starts_with('-') {
                let mut value = value.map(String::from);
                if value.is_none() && request.takes_value(name) {
                    value = words.next().map(|(_, value)| value);
                }

                let end = command.len() - words.len();
                request.flags.push(Flag { name: name.into(), value, words: start..end });
                continue;
            }

            request.services.push(name.into());
            // The rest is the container's command.
            if request.verb == "run" {
                break;
            }
        }

        request
    }

    fn takes_value(&self, flag: &str) -> bool {
        if flag.starts_with("--") {
            return VALUE_FLAGS.contains(&flag) || (flag == "--pull" && !self.only_builds());
        }

        // In a group of short flags, the value starts after the first letter that takes one.
        let letters = if self.verb == "run" { "elpuvw" } else { "mt" };
        flag.find(|letter: char| letters.contains(letter)) == Some(flag.len() - 1)
    }

    pub fn has(&self, name: &str) -> bool {
        let flag = self.flags.iter().rfind(|flag| flag.name == name);
        flag.is_some_and(|flag| !matches!(flag.value.as_deref(), Some("false" | "0")))
    }

    pub fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.flags.iter().filter(move |flag| flag.name == name).filter_map(|flag| flag.value.as_deref())
    }

    pub fn flag_names(&self) -> impl Iterator<Item = &str> {
        self.flags.iter().map(|flag| flag.name.as_str())
    }

    pub fn only_builds(&self) -> bool {
        self.verb == "build"
    }

    pub fn includes_dependencies(&self) -> bool {
        if self.only_builds() { self.has("--with-dependencies") } else { !self.has("--no-deps") }
    }

    pub fn watches(&self) -> bool {
        self.verb == "watch" || (self.verb == "up" && (self.has("--watch") || self.has("-w")))
    }

    /// Removes the flags that force builds from the command that was parsed.
    pub fn remove_build_flags(&self, command: &mut Vec<OsString>) {
        for flag in self.flags.iter().rev() {
            if flag.name == "--build" || (flag.name == "--pull" && flag.value.as_deref() == Some("build")) {
                command.drain(flag.words.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_the_containers_command_are_not_services() {
        for (line, services, remaining) in [
            ("up -dt 5 web --pull never --build db", "web db", "up -dt 5 web --pull never db"),
            ("create --pull build web", "web", "create web"),
            ("build --pull web --build-arg A=1", "web", "build --pull web --build-arg A=1"),
            ("run --build -ite A -uwww web make --build", "web", "run -ite A -uwww web make --build"),
            ("scale web=2", "web", "scale web=2"),
        ] {
            let mut command: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let request = Request::parse(&command);
            request.remove_build_flags(&mut command);

            assert_eq!(request.services.join(" "), services);
            assert_eq!(command, remaining.split(' ').collect::<Vec<_>>());
        }
    }
}
