//! Divides a route's requests among backends, by weight or by the rules of a canary.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use hyper::StatusCode;
use hyper::header::{COOKIE, HeaderMap, HeaderName};

use crate::filters::HeaderFilters;
use crate::matching::ValueMatch;
use crate::routes::BackendId;

/// Spreads numbers evenly over a range, so that even a few requests follow the weights.
#[derive(Default)]
pub struct Sequence(AtomicU64);

impl Sequence {
    /// 2^64 divided by the golden ratio.
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

    pub fn next_below(&self, limit: u64) -> u64 {
        let fraction = self.0.fetch_add(Sequence::STEP, Relaxed).wrapping_add(Sequence::STEP);
        ((u128::from(fraction) * u128::from(limit)) >> 64) as u64
    }
}

pub struct Share {
    pub weight: u32,
    /// `None` for an invalid backend, whose share of the requests fails.
    pub backend: Option<BackendId>,
    pub headers: HeaderFilters,
}

pub struct Split {
    shares: Vec<Share>,
    total_weight: u64,
    /// The response for a request that gets no valid backend.
    failure: StatusCode,
    sequence: Sequence,
}

impl Split {
    pub fn new(mut shares: Vec<Share>, failure: StatusCode) -> Split {
        shares.retain(|share| share.weight > 0);
        let total_weight = shares.iter().map(|share| u64::from(share.weight)).sum();

        Split { shares, total_weight, failure, sequence: Sequence::default() }
    }

    pub fn single(backend: BackendId) -> Split {
        let share = Share { weight: 1, backend: Some(backend), headers: HeaderFilters::default() };
        Split::new(vec![share], StatusCode::SERVICE_UNAVAILABLE)
    }

    pub fn backends(&self) -> impl Iterator<Item = BackendId> {
        self.shares.iter().filter_map(|share| share.backend)
    }

    /// The backend for the next request, and its filters.
    pub fn choose(&self) -> Result<(BackendId, &HeaderFilters), StatusCode> {
        let share = self.next_share().ok_or(self.failure)?;
        Ok((share.backend.ok_or(self.failure)?, &share.headers))
    }

    fn next_share(&self) -> Option<&Share> {
        if self.shares.len() < 2 {
            return self.shares.first();
        }

        let point = self.sequence.next_below(self.total_weight);
        let mut end = 0;
        for share in &self.shares {
            end += u64::from(share.weight);
            if point < end {
                return Some(share);
            }
        }

        None
    }
}

/// Which requests a canary gets. The header is tried first, then the cookie, then the weight.
#[derive(Clone)]
pub struct CanaryRules {
    pub header: Option<HeaderName>,
    /// Replaces the header's values `always` and `never`.
    pub header_value: Option<ValueMatch>,
    pub cookie: Option<String>,
    pub weight: u32,
    pub total_weight: u32,
}

/// A backend that takes some requests from a route's own.
pub struct Canary {
    pub backend: BackendId,
    rules: CanaryRules,
    sequence: Sequence,
}

impl Canary {
    pub fn new(backend: BackendId, rules: CanaryRules) -> Canary {
        Canary { backend, rules, sequence: Sequence::default() }
    }

    pub fn takes(&self, headers: &HeaderMap) -> bool {
        let by_weight =
            || self.sequence.next_below(self.rules.total_weight.into()) < u64::from(self.rules.weight);
        let cookie_choice = || by_cookie(headers, self.rules.cookie.as_ref()?);
        self.by_header(headers).or_else(cookie_choice).unwrap_or_else(by_weight)
    }

    fn by_header(&self, headers: &HeaderMap) -> Option<bool> {
        let value = headers.get(self.rules.header.as_ref()?)?.as_bytes();
        match &self.rules.header_value {
            Some(expected) => expected.matches(value).then_some(true),
            None => always_or_never(value),
        }
    }
}

/// Whether the cookie of this name asks for the canary or declines it.
pub fn by_cookie(headers: &HeaderMap, name: &str) -> Option<bool> {
    let lines = headers.get_all(COOKIE).into_iter();
    let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let value =
        cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;

    always_or_never(value)
}

fn always_or_never(value: &[u8]) -> Option<bool> {
    match value {
        b"always" => Some(true),
        b"never" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hundred_requests_follow_the_weights() {
        let share = |weight, backend: Option<usize>| Share {
            weight,
            backend: backend.map(BackendId),
            headers: HeaderFilters::default(),
        };
        let shares = vec![share(0, Some(0)), share(70, Some(1)), share(20, Some(2)), share(10, None)];
        let split = Split::new(shares, StatusCode::INTERNAL_SERVER_ERROR);

        let mut counts = [0_u32; 4];
        for _ in 0..100 {
            counts[split.choose().map_or(3, |(backend, _)| backend.0)] += 1;
        }

        assert_eq!(counts[0], 0);
        for (count, weight) in counts.into_iter().zip([0, 70, 20, 10]) {
            assert!(count.abs_diff(weight) <= 2, "{counts:?}");
        }
    }
}
