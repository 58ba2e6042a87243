//! Re-executes the agent in the same process. Containers keep running.

use std::time::Duration;

use tracing::error;

use crate::clock;

/// Re-executes the agent after a short delay, which lets pending responses be sent. Runs `before_exec` first.
pub fn restart_soon(before_exec: impl FnOnce() + Send + 'static) {
    clock::spawn(async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        before_exec();
        restart_now();
    });
}

/// Re-executes the agent without notice, as if it had crashed and been restarted.
pub fn restart_now() {
    let cause = exec_self();
    error!(%cause, "the agent cannot restart itself; exiting so that its service manager restarts it");
    // 75 is EX_TEMPFAIL.
    std::process::exit(75);
}

fn exec_self() -> std::io::Error {
    use std::os::unix::process::CommandExt;
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();
    std::process::Command::new("/proc/self/exe").arg0(name).args(args).exec()
}

/// Reaps the child processes that were started before the agent re-executed itself.
pub fn reap_earlier_children() {
    let agent_pid = std::process::id();
    let child_pids =
        std::fs::read_to_string(format!("/proc/self/task/{agent_pid}/children")).unwrap_or_default();
    for child in child_pids.split_whitespace().filter_map(|pid| pid.parse().ok()) {
        clock::blocking(move || nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(child), None));
    }
}
