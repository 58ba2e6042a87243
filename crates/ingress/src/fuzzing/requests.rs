//! Fuzz target for what the proxy reads of an anonymous client's request: its host, path, query and cookies.

use std::sync::LazyLock;

use hyper::Request;
use hyper::header::{COOKIE, HOST};
use hyper::http::request::Parts;
use regex::Regex;

use crate::filters::PathChange;
use crate::matching::{self, Conditions, PathKind, PathMatch, ValueMatch};
use crate::rewrite::{self, Rewritten};
use crate::target::{self, HostKeys};

pub fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "a.b.test:8080\n/old/a?x=1&y=a+b%20c\nuser=a; canary=always\n/$2",
        "[2001:db8::1]:443\n//%6fld;p/a%2Fb\ncanary=never\n/new$uri$is_args$args?",
        "A.TEST.\n/old\n\nhttps://$host${request_uri}#$1",
    ];

    seeds.map(Vec::from).into()
}

/// The lines are the host, the path with its query, the cookies and a `rewrite-target`.
pub fn check(bytes: &[u8]) -> Result<bool, String> {
    let text = String::from_utf8_lossy(bytes);
    let [host, uri, cookies, rewrite_target] = text.splitn(4, '\n').collect::<Vec<_>>()[..] else {
        return Ok(false);
    };

    let request = Request::builder().uri(uri).header(HOST, host).header(COOKIE, cookies).body(());
    let Ok((head, ())) = request.map(Request::into_parts) else { return Ok(false) };
    let Some(authority) = target::authority(&head) else { return Ok(false) };
    let Some(path) = target::canonical(head.uri.path()) else { return Ok(false) };

    if path.split('/').any(|segment| segment == "..") {
        return Err(format!("the normalized path {path} has a parent segment"));
    }

    check_host(&target::host(&authority))?;
    read_conditions(&head);
    check_prefix(&head, &path)?;

    if crate::template::check_variable_count(rewrite_target).is_ok() {
        let request = rewrite::Request { uri: &head.uri, authority: &authority, scheme: "http" };
        check_rewrite(rewrite_target, &request)?;
    }

    Ok(true)
}

fn check_host(host: &str) -> Result<(), String> {
    for key in HostKeys(host).deep_wildcards() {
        if !key.strip_prefix('*').is_some_and(|suffix| host.ends_with(suffix)) {
            return Err(format!("{host} is looked up as {key}"));
        }
    }

    Ok(())
}

/// Any result is valid.
fn read_conditions(head: &Parts) {
    let query = vec![("y".into(), ValueMatch::Exact("a b c".into()))];
    std::hint::black_box(Conditions { query, ..Conditions::default() }.matches(head));
    std::hint::black_box(crate::split::by_cookie(&head.headers, "canary"));
}

fn check_prefix(head: &Parts, path: &str) -> Result<(), String> {
    let matched = PathMatch::literal(PathKind::Prefix, "/old");
    if !matched.matches(path) {
        return Ok(());
    }

    match PathChange::ReplacePrefix("/new".into()).apply(&head.uri, &matched) {
        Some(target) if !target.starts_with("/new") => Err(format!("{} becomes {target}", head.uri)),
        _ => Ok(()),
    }
}

fn check_rewrite(target: &str, request: &rewrite::Request<'_>) -> Result<(), String> {
    static PATTERN: LazyLock<Result<Regex, String>> = LazyLock::new(|| matching::compile("^/old(/|$)(.*)"));

    match rewrite::apply(target, Some(PATTERN.as_ref()?), request) {
        Some(Rewritten::Forward(uri)) if target::canonical(uri.path()).is_none() => {
            Err(format!("{} is forwarded as {uri}", request.uri))
        }
        _ => Ok(()),
    }
}
