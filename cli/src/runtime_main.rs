//! Entry point of the runtime's program, which `runtime_program.rs` compiles and embeds. It is no module of `skein`.

// The testbed's clock fault must reach the shims too.
mod sys;

fn main() -> std::process::ExitCode {
    runtime::program::main()
}
