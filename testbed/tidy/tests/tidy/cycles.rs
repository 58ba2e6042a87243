//! Finds import cycles among the files of a crate. Imports from a file's own parent modules are ignored.

use std::collections::{BTreeMap, BTreeSet};

/// The path of a module within its crate; the root's is empty.
type Module = Vec<String>;

/// The modules of files, by their paths below `src`, with what each uses.
pub fn uses<'a>(files: impl Iterator<Item = (&'a str, &'a str)>) -> BTreeMap<Module, BTreeSet<Module>> {
    let code = |text: &str| without_comments(text.split("#[cfg(test)]\nmod tests").next().unwrap_or(text));
    let files: BTreeMap<Module, String> = files.map(|(path, text)| (module(path), code(text))).collect();
    files.iter().map(|(module, code)| (module.clone(), used(module, code, &files))).collect()
}

pub fn module(path: &str) -> Module {
    match path.trim_end_matches(".rs") {
        "lib" | "main" => Module::new(),
        path => path.split('/').map(String::from).collect(),
    }
}

/// The code on one line, without comments and without the contents of strings that are on one line.
pub fn without_comments(text: &str) -> String {
    let code = |line: &str| -> String {
        let outside_strings = line.replace("'\"'", "").replace("\\\"", "");
        let outside_strings = outside_strings.split('"').step_by(2).collect::<Vec<_>>().join(" ");
        outside_strings.split("//").next().unwrap_or_default().to_owned()
    };
    text.lines().map(code).collect::<Vec<_>>().join(" ")
}

/// The paths that code imports or spells out.
pub fn paths(code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for statement in code.split(';') {
        let is_keyword = |at: &usize| !statement[..*at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
        let keyword = statement.match_indices("use ").map(|(at, _)| at).find(is_keyword);
        let (other, import) = statement.split_at(keyword.unwrap_or(statement.len()));
        let words = other.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
        paths.extend(words.filter(|word| word.contains("::")).map(String::from));

        if let Some(tree) = import.strip_prefix("use ") {
            expand(tree, "", &mut paths);
        }
    }

    paths
}

fn used(module: &Module, code: &str, files: &BTreeMap<Module, String>) -> BTreeSet<Module> {
    let paths = paths(code);
    let targets = paths.iter().filter_map(|path| {
        let mut segments = path.split("::").map(str::trim).peekable();
        let mut base = match *segments.peek()? {
            "crate" => Module::new(),
            "super" | "self" => module.clone(),
            child => {
                let child = [module.as_slice(), &[child.to_owned()]].concat();
                files.contains_key(&child).then(|| module.clone())?
            }
        };

        while let Some(segment) = segments.next_if(|segment| ["crate", "super", "self"].contains(segment)) {
            if segment == "super" {
                base.pop();
            }
        }

        base.extend(segments.map(String::from));
        while !files.contains_key(&base) {
            base.pop()?;
        }

        Some(base)
    });

    targets.filter(|target| !module.starts_with(target)).collect()
}

/// Every path of a `use` statement's tree.
fn expand(tree: &str, before: &str, paths: &mut Vec<String>) {
    let Some((head, inner)) = tree.trim().split_once('{') else {
        return paths.push(format!("{before}{}", tree.trim()));
    };

    let before = format!("{before}{}", head.trim());
    let mut depth = 0;
    let mut begin = 0;
    for (at, c) in inner.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                expand(&inner[begin..at], &before, paths);
                begin = at + 1;
            }
            _ => {}
        }
    }
}

/// The groups of modules that can all reach each other through imports.
pub fn find(uses: &BTreeMap<Module, BTreeSet<Module>>) -> BTreeSet<BTreeSet<Module>> {
    let reached = |from: &Module| {
        let mut seen = BTreeSet::new();
        let mut next = vec![from.clone()];
        while let Some(module) = next.pop() {
            for used in uses.get(&module).into_iter().flatten() {
                if seen.insert(used.clone()) {
                    next.push(used.clone());
                }
            }
        }

        seen
    };

    let reach: BTreeMap<&Module, BTreeSet<Module>> =
        uses.keys().map(|module| (module, reached(module))).collect();
    let cycle = |module: &Module| {
        let back = |other: &&Module| reach.get(other).is_some_and(|reached| reached.contains(module));
        reach[module].iter().filter(back).cloned().collect()
    };

    uses.keys().map(cycle).filter(|cycle: &BTreeSet<Module>| !cycle.is_empty()).collect()
}

#[test]
fn cycles_follow_use_trees_and_ignore_parents() {
    let files = [
        ("lib.rs", "mod a;"),
        ("a.rs", "use crate::{b::{self, X}, c}; fn f() { inner::g() }"),
        ("a/inner.rs", "use super::{T, U}; // use crate::c;"),
        ("b.rs", "fn f() { crate::c::Y::new() }"),
        ("c.rs", "use super::a::inner::Z as W;"),
        ("d.rs", "use crate::a;\n#[cfg(test)]\nmod tests { use crate::e; }"),
        ("e.rs", "use crate::d;"),
    ];

    let found = find(&uses(files.into_iter()));
    assert_eq!(found, BTreeSet::new(), "a/inner imports only from its parent");

    let closed =
        files.map(|(path, text)| (path, if path == "a/inner.rs" { "use crate::b::X;" } else { text }));
    let cycle = ["a::inner", "b", "c"].map(|name| name.split("::").map(String::from).collect());
    assert_eq!(find(&uses(closed.into_iter())), BTreeSet::from([BTreeSet::from(cycle)]));
}
