//! Docker's `top`: the rows of the node's `ps` that describe a container's processes.
//!
//! The client's options become arguments of `ps`, and never pass through a shell.

use std::io::ErrorKind;
use std::process::{Output, Stdio};
use std::time::Duration;

use api::Object;
use runtime::Process;
use serde::Serialize;
use serde_json::json;
use tokio::process::Command;

use super::{Call, Failure, Outcome, invalid, json_ok, not_running, runtime_ids};

const DEFAULT_OPTIONS: &str = "-ef";
/// `ps` blocks on a process that waits for a stalled disk.
const PS_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Table {
    pub(crate) titles: Vec<String>,
    pub(crate) processes: Vec<Vec<String>>,
}

pub(super) async fn list_processes(call: &Call, pod: &Object) -> Outcome {
    let (uid, name) = runtime_ids(pod)?;
    let processes = call.server.access.runtime.usage(&uid, &name).await.processes;
    if processes.is_empty() {
        return Err(not_running(pod));
    }

    let options = call.parameter("ps_args").unwrap_or(DEFAULT_OPTIONS);
    let pids: Vec<i32> = processes.iter().map(|process| process.pid).collect();
    let output = tokio::time::timeout(PS_TIMEOUT, run_ps(options, &pids)).await;
    let output = output.map_err(|_| Failure(500, "ps did not finish: use 'skein top'".into()))?;

    let table = match output {
        Ok(output) if output.status.success() => {
            parse_table(&String::from_utf8_lossy(&output.stdout), &pids).map_err(invalid)?
        }
        // The node has no ps, or that of BusyBox.
        _ if options == DEFAULT_OPTIONS => basic_table(processes),
        Ok(output) => {
            let errors = String::from_utf8_lossy(&output.stderr);
            let reason = errors.lines().next().unwrap_or("they select no process");
            return Err(invalid(format!("ps failed with the options {options:?}: {reason}")));
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let advice = portable::packages::Package::Procps.advice();
            return Err(invalid(format!("the node has no ps: {advice}, or omit the options")));
        }
        Err(error) => return Err(Failure(500, format!("cannot run ps: {error}"))),
    };

    json_ok(&json!(table))
}

async fn run_ps(options: &str, pids: &[i32]) -> std::io::Result<Output> {
    let command = || {
        let mut command = Command::new("ps");
        command.args(options.split_whitespace()).env("LC_ALL", "C").env_remove("COLUMNS");
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    };

    let pid_list = pids.iter().map(i32::to_string).collect::<Vec<_>>().join(",");
    match command().arg(format!("-q{pid_list}")).output().await {
        Ok(output) if output.status.success() => Ok(output),
        // A list of processes excludes some options, such as those for sorting.
        _ => command().output().await,
    }
}

/// Keeps the rows of these processes. Only the last column may contain spaces.
pub(crate) fn parse_table(text: &str, pids: &[i32]) -> Result<Table, &'static str> {
    let mut lines = text.lines();
    let titles: Vec<String> = lines.next().unwrap_or("").split_whitespace().map(String::from).collect();
    let pid_column = titles.iter().position(|title| title == "PID");
    let pid_column = pid_column.ok_or("the output of ps has no column PID: add it, as in '-o pid,comm'")?;

    let mut processes = Vec::new();
    let mut is_selected = false;
    for line in lines {
        let mut words = line.split_whitespace();
        let mut row: Vec<String> = words.by_ref().take(titles.len() - 1).map(String::from).collect();
        row.push(words.collect::<Vec<_>>().join(" "));

        // A thread has a dash, and follows its process.
        let pid = row.get(pid_column).map_or("", String::as_str);
        if pid != "-" {
            let pid = pid
                .parse()
                .map_err(|_| "the output of ps is ambiguous: put the command in the last column")?;
            is_selected = pids.contains(&pid);
        }

        if is_selected {
            processes.push(row);
        }
    }

    Ok(Table { titles, processes })
}

/// The columns that the runtime knows itself.
fn basic_table(processes: Vec<Process>) -> Table {
    let rows = processes.into_iter().map(|process| {
        let seconds = process.cpu_seconds;
        let time = format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);

        vec![
            process.uid.to_string(),
            process.pid.to_string(),
            process.parent.to_string(),
            time,
            process.command,
        ]
    });

    Table {
        titles: ["UID", "PID", "PPID", "TIME", "CMD"].map(String::from).into(),
        processes: rows.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_containers_processes_and_threads_are_listed() {
        let text = "USER PID CMD\nroot   1 init\nroot   - -\nwww   42 sleep  9\nwww    - -\nroot 420 sh\n";
        let table = parse_table(text, &[42]).unwrap();

        assert_eq!(table.titles, ["USER", "PID", "CMD"]);
        assert_eq!(table.processes, [["www", "42", "sleep 9"], ["www", "-", "-"]]);
    }

    #[test]
    fn output_without_a_readable_pid_is_refused() {
        for text in ["", "USER CMD\nroot init\n", "CMD PID\nsleep 9 42\n", "USER TTY PID\nroot\n"] {
            assert!(parse_table(text, &[42]).is_err(), "{text}");
        }
    }
}
