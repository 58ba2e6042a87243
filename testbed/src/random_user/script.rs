//! What the user does, as a list of actions that can be played, or printed as shell commands.

use std::fmt;

use super::model::Expectation;

#[derive(Debug, Clone)]
pub enum Action {
    /// The next step begins.
    Step(&'static str),
    Run(Command),
    /// Runs a command with `--dry-run` and then without, and compares the plan with the effect.
    Preview(Command),
    /// A command of the testbed, such as `kill host2`.
    Fault(String),
    /// Joins a new node with `--witness`.
    AddWitness,
    /// The last command has claimed that this runs now.
    Reached(Vec<Expectation>),
    /// Appends a number to these volumes, through their pods, and syncs it.
    Mark(u32, Vec<Expectation>),
    /// These must exist.
    Kept {
        tags: Vec<String>,
        volumes: Vec<String>,
    },
    /// Deletes all pods, and waits for these.
    Restart(Vec<Expectation>),
    /// A volume has been restored, so its pods return with these marks.
    Restored(Vec<Expectation>),
    /// This shell line succeeds once the pods have returned.
    Unharmed(String),
}

/// A shell line. With faults it is repeated until it has its result, so it must be safe to repeat.
#[derive(Debug, Clone)]
pub struct Command {
    pub line: String,
    pub result: Expected,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    Success,
    /// Or a failure with this text, which means that nothing was left to do.
    SuccessOr(&'static str),
    /// A change cannot be reached, and the command must say this.
    Failure(&'static str),
    Anything,
}

impl Command {
    /// The line's first command is the one that takes the flag.
    pub fn dry_run(&self) -> String {
        let first = self.line.split(" && ").next().unwrap_or_default();
        format!("{} --dry-run", first.replace(" --wait", ""))
    }
}

#[derive(Debug, Clone, Default)]
pub struct Script(pub Vec<Action>);

impl Script {
    pub fn push(&mut self, action: Action) {
        self.0.push(action);
    }

    pub fn run(&mut self, line: impl Into<String>) {
        self.run_expecting(line, Expected::Success);
    }

    pub fn run_expecting(&mut self, line: impl Into<String>, result: Expected) {
        self.push(Action::Run(Command { line: line.into(), result }));
    }

    /// The sync is for a later power cut.
    pub fn write(&mut self, file: &str, text: &str) {
        self.run(format!("cat >{file} <<'END' && sync {file}\n{}\nEND", text.trim_end()));
    }

    pub fn mentions(&self, text: &str) -> bool {
        self.0.iter().any(|action| matches!(action, Action::Run(command) | Action::Preview(command) if command.line.contains(text)))
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# In an empty directory on host1, with the image {}. Run skein-testbed outside the nodes.",
            crate::cluster::BUSYBOX
        )?;

        if self.mentions("skein stack") {
            writeln!(f, "# docker-compose must be in the PATH there.")?;
        }

        for action in &self.0 {
            match action {
                Action::Step(name) => writeln!(f, "\n# {name}")?,
                Action::Run(Command { line, result: Expected::Failure(_) }) => writeln!(f, "! {line}")?,
                Action::Run(command) => writeln!(f, "{}", command.line)?,
                Action::Preview(command) => writeln!(f, "{}\n{}", command.dry_run(), command.line)?,
                Action::Unharmed(line) => writeln!(f, "until {line}; do sleep 1; done")?,
                Action::Fault(fault) => writeln!(f, "skein-testbed {fault}")?,
                Action::AddWitness => writeln!(f, "# Join another machine with 'skein join --witness'.")?,
                Action::Mark(number, expectations) => {
                    for Expectation { label: (key, value), .. } in expectations {
                        let pods = format!("$(skein get pods -l {key}={value} -o name)");
                        writeln!(
                            f,
                            "for pod in {pods}; do skein exec $pod -- sh -c '{}'; done",
                            mark_line(*number)
                        )?;
                    }
                }
                Action::Kept { tags, volumes } => {
                    writeln!(f, "# expect to exist: {}", [&tags[..], volumes].concat().join(" "))?
                }
                Action::Restart(expectations) => {
                    writeln!(f, "skein delete pods --all")?;
                    write_expectations(f, expectations)?;
                }
                Action::Reached(expectations) | Action::Restored(expectations) => {
                    write_expectations(f, expectations)?
                }
            }
        }

        Ok(())
    }
}

/// Runs in a pod.
pub fn mark_line(number: u32) -> String {
    format!("grep -qsx {number} /data/marks || echo {number} >>/data/marks; sync /data/marks /data")
}

fn write_expectations(f: &mut fmt::Formatter<'_>, expectations: &[Expectation]) -> fmt::Result {
    for Expectation { deployment, replicas, version, config, marks, is_doomed, .. } in expectations {
        if *is_doomed {
            writeln!(f, "# expect that 'skein why deployment/{deployment}' had reported a fault")?;
        } else {
            let marks: String =
                marks.iter().map(|(volume, marks)| format!(", marks {marks:?} in {volume}")).collect();
            writeln!(f, "# expect {deployment}: {replicas} pods, version {version}, config {config}{marks}")?;
        }
    }

    Ok(())
}
