//! Replaces the standard printing macros, which panic on a closed pipe (`skein-testbed status | head`).
//!
//! A command carries on without its output, so that it still cleans up. Both the library and the binary include this file.

#[allow(unused_macros, reason = "only the library uses it")]
macro_rules! print {
    ($($text:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stdout(), format_args!($($text)*));
    }};
}

macro_rules! println {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($text)*);
    }};
}

macro_rules! eprintln {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($text)*);
    }};
}
