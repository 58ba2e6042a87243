//! Checks the manual: its links, its index, its translations and its list of annotations.

use std::collections::BTreeSet;
use std::fs;

use super::{assert_none, files, pages, root, rust_files};

/// Each English page with its translation.
const TRANSLATIONS: [(&str, &str); 2] =
    [("README.md", "README.ja.md"), ("docs/start/getting-started.md", "docs/start/getting-started.ja.md")];

/// What follows `skein.dev/` in the source without being a name: API versions, and prefixes of names.
const NOT_NAMES: [&str; 4] = ["v1", "v2", "backup-", "dns"];

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect(path)
}

/// The lines of a page, divided into those inside and outside of fenced blocks.
#[derive(Default)]
struct Lines<'a> {
    prose: Vec<&'a str>,
    code: Vec<&'a str>,
}

fn lines(text: &str) -> Lines<'_> {
    let mut lines = Lines::default();
    let mut is_code = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if is_code {
            lines.code.push(line);
        } else {
            lines.prose.push(line);
        }
    }

    lines
}

/// The targets of `[text](target)` that are in this repository.
fn links(text: &str) -> Vec<&str> {
    let starts = lines(text).prose.into_iter().flat_map(|line| line.split("](").skip(1));
    let targets = starts.filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains("://") && !target.starts_with("mailto:")).collect()
}

/// The anchors that code hosts and mdBook give to a page's headings.
fn anchors(text: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    for heading in lines(text).prose.into_iter().filter(|line| line.starts_with('#')) {
        let mut anchor = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        anchor.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        anchors.push(anchor);
    }

    anchors
}

/// Every `NAME` of `skein.dev/NAME` in a text.
fn annotation_names(text: &str) -> BTreeSet<&str> {
    let starts = text.split("skein.dev/").skip(1);
    let names = starts.filter_map(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').next());
    names.filter(|name| !name.is_empty() && !NOT_NAMES.contains(name)).collect()
}

/// A page's code, without the comments at the ends of lines, which are translated.
fn commands(text: &str) -> Vec<&str> {
    lines(text).code.into_iter().filter_map(|line| line.split("  # ").next()).map(str::trim_end).collect()
}

#[test]
fn fenced_blocks_have_no_links_or_headings() {
    let page =
        "# A node's `IP`, 0.1\n[a](b.md#c) [d](https://example.com)\n  ```sh\n# [e](f)\nls   # list\n  ```\n";

    assert_eq!(anchors(page), ["a-nodes-ip-01"]);
    assert_eq!(links(page), ["b.md#c"]);
    assert_eq!(commands(page), ["# [e](f)", "ls"]);
}

#[test]
fn links_lead_to_files_and_headings_that_exist() {
    let mut broken = Vec::new();
    for page in pages() {
        let source = root().join(&page.path);
        for link in links(&page.text) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { source.clone() } else { source.with_file_name(file) };

            // The site has no listings, so a directory is not a valid target.
            if !target.is_file() {
                broken.push(format!("{}: {link} is not a file", page.path));
            } else if !anchor.is_empty() {
                let text = fs::read_to_string(&target).unwrap_or_default();
                if !anchors(&text).iter().any(|found| found == anchor) {
                    broken.push(format!("{}: {link} is not a heading", page.path));
                }
            }
        }
    }

    assert_none("broken links:", broken);
}

#[test]
fn every_page_is_in_an_index() {
    let mut listed = BTreeSet::new();
    for directory in ["docs", "docs/internals", "docs/decisions", "docs/formats"] {
        let index = format!("{directory}/README.md");

        // Only these rows become chapters of the site (scripts/docs.sh).
        for row in read(&index).lines().filter(|line| line.starts_with("| [")) {
            listed.extend(links(row).first().map(|page| format!("{directory}/{page}")));
        }
        listed.insert(index);
    }

    let paths = pages().into_iter().map(|page| page.path);
    let missing = paths.filter(|path| path.starts_with("docs/") && !listed.contains(path));
    assert_none(
        "pages without a row in the README.md of docs, docs/internals, docs/decisions or docs/formats:",
        missing.collect(),
    );
}

#[test]
fn redirects_lead_to_pages_and_headings_that_exist() {
    let book = read("docs/book.toml");
    let (_, redirects) = book.split_once("[output.html.redirect]").expect("the site has redirects");

    let mut broken = Vec::new();
    for line in redirects.lines().filter(|line| line.starts_with('"')) {
        let entry = line.replace('"', "").replace(".html", ".md");
        let (former, link) = entry.split_once(" = ").expect("a redirect has a target");
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));

        let former = root().join(former.trim_start_matches('/'));
        let target = fs::read_to_string(former.with_file_name(file));
        let has_anchor = |text: String| anchors(&text).iter().any(|found| found == anchor);
        let is_found = target.is_ok_and(|text| anchor.is_empty() || has_anchor(text));
        if former.exists() || !is_found {
            broken.push(line.to_owned());
        }
    }

    assert_none("redirects in docs/book.toml that lead nowhere, or replace a page:", broken);
}

#[test]
fn referenced_pages_exist() {
    let names_missing_page = |line: &str| {
        let words = line.split(|c: char| !c.is_ascii_alphanumeric() && !"/-.".contains(c));
        let mut paths = words.map(|word| word.trim_end_matches('.'));
        paths.any(|path| path.starts_with("docs/") && path.ends_with(".md") && !root().join(path).exists())
    };

    let broken = files().into_iter().flat_map(|file| file.lines_where(names_missing_page));
    assert_none("names of pages that do not exist:", broken.collect());
}

#[test]
fn translations_have_the_same_commands_and_output() {
    for (original, translation) in TRANSLATIONS {
        let english = read(original);
        let expected = commands(&english);

        assert!(!expected.is_empty(), "{original} has no commands");
        assert_eq!(commands(&read(translation)), expected, "{translation} differs from {original}");
    }
}

#[test]
fn the_list_of_annotations_is_complete() {
    let page = read("docs/reference/annotations.md");
    let listed = annotation_names(&page);

    let mut missing = Vec::new();
    for file in rust_files().iter().filter(|file| !file.path.contains("test")) {
        let code = file.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for name in annotation_names(code).difference(&listed) {
            missing.push(format!("{}: skein.dev/{name}", file.path));
        }
    }
    assert_none("names that docs/reference/annotations.md lacks:", missing);
}
