//! The runtime's program as a file, for this crate's tests. The `skein` binary embeds its own.

fn main() -> std::process::ExitCode {
    runtime::program::main()
}
