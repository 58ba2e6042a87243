//! Finds a Debian mirror among the machine's apt sources. There is no built-in default server.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Suites whose source is probably a Debian mirror, whatever its URL.
const DEBIAN_SUITES: [&str; 9] =
    ["bullseye", "bookworm", "trixie", "forky", "sid", "oldstable", "stable", "testing", "unstable"];
/// What debootstrap can download from.
const SCHEMES: [&str; 3] = ["http:", "https:", "file:"];

/// There is no usable mirror.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MirrorError {
    #[error("this machine's apt sources name no Debian mirror")]
    None,
    #[error("Debian {suite} cannot be downloaded from this machine's apt sources ({tried})")]
    Unusable { suite: String, tried: String },
}

/// The Debian mirror to download packages from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror {
    pub url: String,
    /// apt's proxy for the mirror, to be set in the downloader's environment.
    pub proxy: Option<String>,
}

/// One entry of apt's sources.
#[derive(Debug, PartialEq, Eq)]
struct Source {
    uris: Vec<String>,
    suites: Vec<String>,
    components: Vec<String>,
}

/// The first mirror that responds and has this suite.
pub fn of_this_machine(suite: &str) -> Result<Mirror, MirrorError> {
    let urls = candidate_urls(Path::new("/etc/apt"));
    let url = choose(&urls, suite, |url| release_file(url, suite))?;

    Ok(Mirror { proxy: proxy(&url), url })
}

/// Vendors' repositories also call their suites `bookworm main`, so only the Release file identifies a mirror.
fn choose(
    urls: &[String],
    suite: &str,
    release_file: impl Fn(&str) -> Option<String>,
) -> Result<String, MirrorError> {
    if urls.is_empty() {
        return Err(MirrorError::None);
    }

    let is_debian = |release: String| release.lines().any(|line| line == "Origin: Debian");
    match urls.iter().find(|url| release_file(url).is_some_and(is_debian)) {
        Some(url) => Ok(url.clone()),
        None => {
            let tried_urls: Vec<String> = urls.iter().map(|url| without_password(url)).collect();
            Err(MirrorError::Unusable { suite: suite.to_owned(), tried: tried_urls.join(", ") })
        }
    }
}

fn without_password(url: &str) -> String {
    match (url.split_once("://"), url.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) => format!("{scheme}://{rest}"),
        _ => url.to_owned(),
    }
}

/// The URLs in apt's configuration directory that may be Debian mirrors. A mirror of one release has them all.
fn candidate_urls(directory: &Path) -> Vec<String> {
    let mut urls = Vec::new();
    for source in files(directory).iter().flat_map(|path| sources(path)) {
        let has_main = source.components.iter().any(|component| component == "main");
        let is_security = source.suites.iter().all(|suite| suite.contains("security") || suite.contains('/'));
        if !has_main || is_security {
            continue;
        }

        let has_debian_suite = source.suites.iter().any(|suite| DEBIAN_SUITES.contains(&suite.as_str()));
        for url in source.uris.iter().flat_map(|uri| resolve(uri)) {
            let is_plausible = has_debian_suite || url.ends_with("/debian");
            if is_plausible && !urls.contains(&url) {
                urls.push(url);
            }
        }
    }

    urls
}

/// The URLs behind a source's URI. `mirror+file:` names a file that lists them (apt-transport-mirror(1)).
fn resolve(uri: &str) -> Vec<String> {
    let list = match uri.strip_prefix("mirror+file:") {
        Some(path) => fs::read_to_string(path).unwrap_or_default(),
        None => uri.to_owned(),
    };

    list.lines()
        .filter_map(|line| line.split_whitespace().next())
        .filter(|url| SCHEMES.iter().any(|scheme| url.starts_with(scheme)))
        .map(|url| url.trim_end_matches('/').to_owned())
        .collect()
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let parts = fs::read_dir(directory.join("sources.list.d")).into_iter().flatten().flatten();

    let mut paths: Vec<PathBuf> = parts.map(|entry| entry.path()).collect();
    paths.sort();
    paths.insert(0, directory.join("sources.list"));
    paths
}

fn sources(path: &Path) -> Vec<Source> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();

    match path.extension().and_then(|extension| extension.to_str()) {
        Some("sources") => lines.split(|line| line.trim().is_empty()).filter_map(parse_stanza).collect(),
        Some("list") => lines.into_iter().filter_map(parse_one_line).collect(),
        _ => Vec::new(),
    }
}

/// `deb [options] URI SUITE COMPONENT…`
fn parse_one_line(line: &str) -> Option<Source> {
    let (kind, rest) = line.trim().split_once(char::is_whitespace)?;
    if kind != "deb" {
        return None;
    }

    let rest = if rest.trim_start().starts_with('[') { rest.split_once(']')?.1 } else { rest };
    let mut words = rest.split_whitespace().map(str::to_owned);
    Some(Source { uris: vec![words.next()?], suites: vec![words.next()?], components: words.collect() })
}

/// `Types: deb`, `URIs: …`, `Suites: …`, `Components: …`
fn parse_stanza(lines: &[&str]) -> Option<Source> {
    let is_enabled = field(lines, "Enabled").is_none_or(|words| words != ["no"]);
    if !is_enabled || !field(lines, "Types")?.iter().any(|kind| kind == "deb") {
        return None;
    }

    Some(Source {
        uris: field(lines, "URIs")?,
        suites: field(lines, "Suites")?,
        components: field(lines, "Components")?,
    })
}

/// The words of a stanza's field, which continues on indented lines.
fn field(lines: &[&str], name: &str) -> Option<Vec<String>> {
    let (index, first_line) = lines.iter().enumerate().find_map(|(index, line)| {
        let (key, value) = line.split_once(':')?;
        key.eq_ignore_ascii_case(name).then_some((index, value))
    })?;
    let continuation_lines =
        lines.iter().skip(index + 1).copied().take_while(|line| line.starts_with([' ', '\t']));

    Some(
        [first_line]
            .into_iter()
            .chain(continuation_lines)
            .flat_map(str::split_whitespace)
            .map(str::to_owned)
            .collect(),
    )
}

/// Downloads a suite's Release file. Unlike debootstrap, it gives up soon on a machine without a network.
fn release_file(url: &str, suite: &str) -> Option<String> {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--fail", "--location", "--connect-timeout", "10", "--max-time", "30"]);
    if let Some(proxy) = proxy(url) {
        curl.env("http_proxy", &proxy).env("https_proxy", &proxy);
    }

    let output = curl.arg(format!("{url}/dists/{suite}/Release")).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The proxy from apt's configuration. Proxy variables in the environment are inherited anyway.
fn proxy(url: &str) -> Option<String> {
    let scheme = url.split(':').next()?;
    let output = Command::new("apt-config")
        .args(["shell", "P", &format!("Acquire::{scheme}::Proxy")])
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let value = text.trim().strip_prefix("P=")?.trim_matches('\'');

    (!value.is_empty() && value != "DIRECT").then(|| value.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The candidates in an /etc/apt with these files. `DIRECTORY` in a file stands for its path.
    fn candidates_in(files: &[(&str, &str)]) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("sources.list.d")).unwrap();
        for (name, text) in files {
            let text = text.replace("DIRECTORY", directory.path().to_str().unwrap());
            fs::write(directory.path().join(name), text).unwrap();
        }

        candidate_urls(directory.path())
    }

    #[test]
    fn both_forms_of_sources_are_read() {
        let lines = "# deb http://off.example/debian bookworm main\n\
            deb [arch=amd64 signed-by=/k] https://cloud.example/apt sdk main\n\
            deb cdrom:[Debian]/ trixie main\n\
            deb\thttp://one.example/debian/ trixie main contrib\n";
        let stanzas = "Types: deb\n# a comment\nURIs: http://two.example/cache\n http://three.example/cache\n\
            suites: trixie trixie-updates\nComponents: main\n \n\
            Types: deb\nURIs: http://off.example/debian\nSuites: trixie\nComponents: main\nEnabled: no\n";

        assert_eq!(
            candidates_in(&[("sources.list", lines), ("sources.list.d/debian.sources", stanzas)]),
            ["http://one.example/debian", "http://two.example/cache", "http://three.example/cache"]
        );
    }

    #[test]
    fn the_mirror_list_of_a_cloud_image_is_followed() {
        let list = "# the nearest\nhttps://one.example/debian\tpriority:1\n\nhttp://two.example/debian/\n";
        for uri in ["mirror+file://DIRECTORY/mirrors", "mirror+file:DIRECTORY/mirrors"] {
            let stanza = format!("Types: deb deb-src\nURIs: {uri}\nSuites: trixie\nComponents: main\n");

            assert_eq!(
                candidates_in(&[("sources.list.d/debian.sources", &stanza), ("mirrors", list)]),
                ["https://one.example/debian", "http://two.example/debian"]
            );
        }
    }

    #[test]
    fn ubuntu_security_updates_and_a_missing_list_are_no_mirror() {
        let lines = "deb http://mirror.example/ubuntu/ noble main\n\
            deb http://mirror.example/debian-security bookworm-security main\n\
            deb mirror+file:DIRECTORY/absent bookworm main\n";
        let urls = candidates_in(&[("sources.list", lines)]);

        assert_eq!(choose(&urls, "bookworm", |_| None), Err(MirrorError::None));
    }

    #[test]
    fn vendors_and_unreachable_mirrors_are_skipped() {
        let urls =
            ["http://vendor/debian", "http://me:secret@down/debian", "http://up/debian"].map(String::from);
        let release_file = |url: &str| match url {
            "http://vendor/debian" => Some("Origin: Vendor\n".to_owned()),
            "http://up/debian" => Some("Origin: Debian\nLabel: Debian\n".to_owned()),
            _ => None,
        };
        assert_eq!(choose(&urls, "bookworm", release_file).unwrap(), "http://up/debian");

        let error = choose(&urls[..2], "bookworm", release_file).unwrap_err().to_string();
        assert!(error.ends_with("(http://vendor/debian, http://down/debian)"), "{error}");
    }
}
