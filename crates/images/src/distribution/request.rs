//! Parses a registry API request from its method, path and query.

use api::reference::{OWN_REGISTRY, Reference};
use hyper::Method;

use super::DistributionError;
use crate::Digest;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Get,
    Head,
    Put,
    Delete,
}

/// How a manifest is named within its repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ManifestName {
    Tag(String),
    Digest(Digest),
}

/// A request to mount a blob from another repository instead of uploading it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    pub digest: Digest,
    pub from: Option<String>,
}

/// Pagination: at most `count` entries, starting after `last`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    pub count: Option<usize>,
    pub last: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    Ping,
    Repositories(Page),
    Tags { repository: String, page: Page },
    Referrers { repository: String, digest: Digest, artifact_type: Option<String> },
    Manifest { verb: Verb, repository: String, name: ManifestName },
    Blob { verb: Verb, repository: String, digest: Digest },
    BeginUpload { repository: String, digest: Option<Digest>, mount: Option<Mount> },
    UploadStatus { repository: String, id: String },
    Append { repository: String, id: String },
    Finish { repository: String, id: String, digest: Digest },
    Cancel { repository: String, id: String },
}

impl Operation {
    /// `path` is already percent-decoded. `query` looks up a query parameter.
    pub fn parse<'a>(
        method: &Method,
        path: &str,
        query: impl Fn(&str) -> Option<&'a str>,
    ) -> Result<Operation, DistributionError> {
        let verb = match *method {
            Method::GET => Some(Verb::Get),
            Method::HEAD => Some(Verb::Head),
            Method::PUT => Some(Verb::Put),
            Method::DELETE => Some(Verb::Delete),
            _ => None,
        };

        let unsupported =
            || DistributionError::Unsupported(format!("{method} {path} is not a registry API operation"));
        let page = || -> Result<Page, DistributionError> {
            let invalid = |_| {
                DistributionError::InvalidParameter(
                    "the parameter n must be the number of results to return".into(),
                )
            };
            let count = query("n").map(|count| count.parse().map_err(invalid)).transpose()?;
            Ok(Page { count, last: query("last").map(String::from) })
        };
        let digest = |text: &str| text.parse::<Digest>().map_err(DistributionError::from);

        let rest = path.strip_prefix("/v2").ok_or_else(unsupported)?;
        let parts: Vec<&str> = rest.trim_start_matches('/').split('/').collect();

        match (parts.as_slice(), verb) {
            ([""], Some(Verb::Get | Verb::Head)) => Ok(Operation::Ping),
            (["_catalog"], Some(Verb::Get)) => Ok(Operation::Repositories(page()?)),
            ([name @ .., "tags", "list"], Some(Verb::Get)) => {
                Ok(Operation::Tags { repository: repository(name)?, page: page()? })
            }
            ([name @ .., "referrers", reference], Some(Verb::Get)) => Ok(Operation::Referrers {
                repository: repository(name)?,
                digest: digest(reference)?,
                artifact_type: query("artifactType").map(String::from),
            }),
            ([name @ .., "blobs", "uploads"] | [name @ .., "blobs", "uploads", ""], None)
                if method == Method::POST =>
            {
                // Any other algorithm is rejected with the invalid-digest error.
                if let Some(algorithm) = query("digest-algorithm")
                    && algorithm != "sha256"
                {
                    digest(algorithm)?;
                }

                let mount = query("mount").map(digest).transpose()?;
                Ok(Operation::BeginUpload {
                    repository: repository(name)?,
                    digest: query("digest").map(digest).transpose()?,
                    mount: mount.map(|digest| Mount { digest, from: query("from").map(String::from) }),
                })
            }
            ([name @ .., "blobs", "uploads", id], verb) => {
                let repository = repository(name)?;
                let id = (*id).to_string();
                match verb {
                    None if method == Method::PATCH => Ok(Operation::Append { repository, id }),
                    Some(Verb::Get) => Ok(Operation::UploadStatus { repository, id }),
                    Some(Verb::Put) => Ok(Operation::Finish {
                        repository,
                        id,
                        digest: digest(query("digest").unwrap_or(""))?,
                    }),
                    Some(Verb::Delete) => Ok(Operation::Cancel { repository, id }),
                    _ => Err(unsupported()),
                }
            }
            ([name @ .., "blobs", reference], Some(verb)) if verb != Verb::Put => {
                Ok(Operation::Blob { verb, repository: repository(name)?, digest: digest(reference)? })
            }
            ([name @ .., "manifests", reference], Some(verb)) => {
                let repository = repository(name)?;
                let name = manifest_name(&repository, reference)?;
                Ok(Operation::Manifest { verb, repository, name })
            }
            _ => Err(unsupported()),
        }
    }
}

fn repository(parts: &[&str]) -> Result<String, DistributionError> {
    let name = parts.join("/");
    match Reference::parse(&format!("{OWN_REGISTRY}/{name}")) {
        Ok(parsed) if parsed.path() == name => Ok(name),
        Ok(_) => {
            Err(DistributionError::InvalidName(name, "the name must not include a tag or digest".into()))
        }
        Err(why) => Err(DistributionError::InvalidName(name.chars().take(60).collect(), why.to_string())),
    }
}

fn manifest_name(repository: &str, text: &str) -> Result<ManifestName, DistributionError> {
    if text.contains(':') {
        return Ok(ManifestName::Digest(text.parse()?));
    }

    match Reference::parse(&format!("{OWN_REGISTRY}/{repository}:{text}")) {
        Ok(parsed) if parsed.tag() == text => Ok(ManifestName::Tag(text.into())),
        // No manifest can have an invalid tag, so report it as not found.
        _ => Err(DistributionError::NoManifest {
            repository: repository.into(),
            reference: text.chars().take(60).collect(),
        }),
    }
}

/// Checks that a chunk starts at the upload's current `size` and that its `Content-Range` (`range`) matches
/// `length`.
pub fn check_chunk_range(range: &str, length: Option<u64>, size: u64) -> Result<(), DistributionError> {
    let range = range.trim_start_matches("bytes").trim_start_matches(['=', ' ']);
    let range = range.split('/').next().and_then(|range| range.split_once('-'));
    let range = range.and_then(|(first, last)| {
        Some((first.trim().parse::<u64>().ok()?, last.trim().parse::<u64>().ok()?))
    });

    match range {
        Some((first, last)) if first == size && first <= last => {
            let length_matches = length.is_none_or(|length| length.checked_sub(1) == Some(last - first));
            if length_matches { Ok(()) } else { Err(DistributionError::SizeMismatch) }
        }
        _ => Err(DistributionError::WrongOffset(size)),
    }
}

/// The first and last byte that a `Range` header requests, or `None` if the header should be ignored.
pub fn byte_range(header: &str, size: u64) -> Result<Option<(u64, u64)>, DistributionError> {
    let Some((first, last)) = header.strip_prefix("bytes=").and_then(|range| range.split_once('-')) else {
        return Ok(None);
    };

    let end = size.saturating_sub(1);
    let (first, last) = match (first.trim().parse::<u64>(), last.trim().parse::<u64>()) {
        (Ok(first), Ok(last)) if first <= last => (first, last.min(end)),
        (Ok(first), Err(_)) if last.trim().is_empty() => (first, end),
        (Err(_), Ok(count)) if first.trim().is_empty() && count > 0 => (size.saturating_sub(count), end),
        (Ok(_), Ok(_)) => return Err(DistributionError::InvalidRange(size)),
        // Multiple or unparsable ranges: responding with the whole blob is allowed.
        _ => return Ok(None),
    };

    if first < size { Ok(Some((first, last))) } else { Err(DistributionError::InvalidRange(size)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(method: &Method, target: &str) -> Result<Operation, DistributionError> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let pairs: Vec<(&str, &str)> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
        Operation::parse(method, path, |name| {
            pairs.iter().find(|(key, _)| *key == name).map(|(_, value)| *value)
        })
    }

    #[test]
    fn repository_names_may_contain_route_words() {
        let digest = Digest::of(b"");
        let repository = "blobs/tags/list/manifests".to_string();
        let last = Some("b".to_string());
        let tags = Operation::Tags { repository: repository.clone(), page: Page { count: Some(2), last } };
        assert_eq!(parsed(&Method::GET, &format!("/v2/{repository}/tags/list?n=2&last=b")), Ok(tags));

        let name = ManifestName::Digest(digest);
        let manifest = Operation::Manifest { verb: Verb::Put, repository: "a/b".into(), name };
        assert_eq!(parsed(&Method::PUT, &format!("/v2/a/b/manifests/{digest}")), Ok(manifest));

        let mount = Some(Mount { digest, from: Some("c".into()) });
        let begin = Operation::BeginUpload { repository: "a".into(), digest: None, mount };
        assert_eq!(parsed(&Method::POST, &format!("/v2/a/blobs/uploads/?mount={digest}&from=c")), Ok(begin));
        assert_eq!(parsed(&Method::GET, "/v2/"), Ok(Operation::Ping));
    }

    #[test]
    fn invalid_requests_get_the_specified_error_code() {
        let digest = Digest::of(b"");
        for (method, target, code) in [
            (Method::GET, "/v2/A/manifests/1", "NAME_INVALID"),
            (Method::GET, "/v2/a/../b/manifests/1", "NAME_INVALID"),
            (Method::GET, "/v2/a:1/tags/list", "NAME_INVALID"),
            (Method::GET, "/v2/a/blobs/sha256:..", "DIGEST_INVALID"),
            (Method::PUT, "/v2/a/blobs/uploads/1", "DIGEST_INVALID"),
            (Method::GET, "/v2/a/manifests/.1", "MANIFEST_UNKNOWN"),
            (Method::PUT, &format!("/v2/a/blobs/{digest}"), "UNSUPPORTED"),
            (Method::GET, "/v2/a", "UNSUPPORTED"),
            (Method::GET, "/v1/search", "UNSUPPORTED"),
        ] {
            let error = parsed(&method, target).unwrap_err();
            assert_eq!(error.body()["errors"][0]["code"], code, "{method} {target}");
        }
    }

    #[test]
    fn byte_ranges_follow_http() {
        for (header, range) in [
            ("bytes=0-0", Some((0, 0))),
            ("bytes=3-", Some((3, 9))),
            ("bytes=3-99", Some((3, 9))),
            ("bytes=-4", Some((6, 9))),
            ("bytes=-99", Some((0, 9))),
            ("bytes=1-2,4-5", None),
            ("lines=1-2", None),
        ] {
            assert_eq!(byte_range(header, 10), Ok(range), "{header}");
        }

        for header in ["bytes=10-", "bytes=5-3"] {
            assert_eq!(byte_range(header, 10), Err(DistributionError::InvalidRange(10)), "{header}");
        }
    }

    #[test]
    fn chunk_must_match_the_offset_and_length() {
        for (range, expected) in [
            ("4-5", Ok(())),
            ("bytes 4-5/9", Ok(())),
            ("4-6", Err(DistributionError::SizeMismatch)),
            ("0-1", Err(DistributionError::WrongOffset(4))),
            ("5-6", Err(DistributionError::WrongOffset(4))),
            ("4-3", Err(DistributionError::WrongOffset(4))),
            ("4", Err(DistributionError::WrongOffset(4))),
        ] {
            assert_eq!(check_chunk_range(range, Some(2), 4), expected, "{range}");
        }

        assert_eq!(check_chunk_range("4-18446744073709551615", None, 4), Ok(()));
        assert_eq!(
            check_chunk_range("0-18446744073709551615", Some(1), 0),
            Err(DistributionError::SizeMismatch)
        );
    }
}
