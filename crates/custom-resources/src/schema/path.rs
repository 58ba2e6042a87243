//! The path of a field during a walk. It is formatted only when something is reported.

use std::fmt;

#[derive(Clone, Copy)]
pub enum Path<'a> {
    Root(&'a str),
    Field(&'a Path<'a>, &'a str),
    Key(&'a Path<'a>, &'a str),
    Index(&'a Path<'a>, usize),
}

impl<'a> Path<'a> {
    /// `parent.name`
    pub fn field(&'a self, name: &'a str) -> Path<'a> {
        Path::Field(self, name)
    }

    /// `parent[key]`
    pub fn key(&'a self, key: &'a str) -> Path<'a> {
        Path::Key(self, key)
    }

    pub fn index(&'a self, index: usize) -> Path<'a> {
        Path::Index(self, index)
    }

    pub fn is_empty(&self) -> bool {
        matches!(self, Path::Root(""))
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Path::Root(prefix) => f.write_str(prefix),
            Path::Field(parent, name) if parent.is_empty() => f.write_str(shorten(name)),
            Path::Field(parent, name) => write!(f, "{parent}.{}", shorten(name)),
            Path::Key(parent, key) => write!(f, "{parent}[{}]", shorten(key)),
            Path::Index(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}

/// As much of a user's text as a message repeats.
pub fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(320)]
}
