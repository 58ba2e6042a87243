//! Basic authentication (RFC 7617) against `htpasswd` files. Password hashes are slow by design, so they are
//! computed off the request threads, one at a time, and only once per password.

use std::collections::HashMap;
use std::sync::OnceLock;

use api::Object;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use md5::{Digest, Md5};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use tokio::sync::Semaphore;

use crate::certificates::secret_value;
use crate::clock;

/// The limits of `htpasswd`.
const MAX_PASSWORD_BYTES: usize = 255;
const MAX_BCRYPT_COST: u32 = 17;

static HASHING_PERMIT: Semaphore = Semaphore::const_new(1);

pub struct Users {
    /// By username: the password hash, and a fast digest of the password once it has been verified.
    by_name: HashMap<Vec<u8>, (String, OnceLock<Vec<u8>>)>,
    /// For `WWW-Authenticate`.
    pub challenge: HeaderValue,
}

impl Users {
    /// Reads the `htpasswd` file under the key `auth` or, with `is_map`, one hash per key.
    pub fn from_secret(secret: &Object, is_map: bool, realm: &str) -> Result<Users, String> {
        let secret_text =
            |key: &str| secret_value(secret, key).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let names = secret.0["data"].as_object().into_iter().flat_map(|data| data.keys());
        let file = if is_map {
            names
                .map(|name| secret_text(name).map(|hash| format!("{name}:{hash}\n")))
                .collect::<Result<String, _>>()?
        } else {
            secret_text("auth")?
        };
        let lines = file.trim_start_matches('\u{feff}').lines().map(str::trim);

        let users = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
            let mut fields = line.split(':');
            let name = fields.next().unwrap_or("");
let hash = fields.next().unwrap_or("");
            let is_bcrypt =
                hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| parts.get_cost() <= MAX_BCRYPT_COST);

            if is_bcrypt || hash.starts_with("$apr1$") || hash.starts_with("{SHA}") {
Ok((name.into(), (hash.into(), OnceLock::new())))
} else {
                    Err("every line must be NAME:HASH with a bcrypt, apr1 or SHA-1 hash: generate one with 'htpasswd -nB NAME'")
                }
        });

        let realm = realm.replace(char::is_control, " ").replace('\\', r"\\").replace('"', "\\\"");
        let challenge = format!("Basic realm=\"{realm}\"")
            .parse()
            .map_err(|_| "auth-realm contains invalid characters")?;

        Ok(Users { by_name: users.collect::<Result<_, _>>()?, challenge })
    }

    /// Returns `Some` if the header has a valid username and password.
    pub async fn admit(&self, authorization: Option<&HeaderValue>) -> Option<()> {
        let (scheme, encoded) = authorization?.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }

        let pair = STANDARD.decode(encoded.trim()).ok()?;
        // `rest` is the password with its leading colon.
        let (name, rest) = pair.split_at(pair.iter().position(|byte| *byte == b':')?);
        if rest.len() > MAX_PASSWORD_BYTES + 1 {
            return None;
        }

        let (hash, verified_digest) = self.by_name.get(name)?;
        let fast_digest = digest(&SHA256, &[hash.as_bytes(), rest].concat()).as_ref().to_vec();
        if verified_digest.get() == Some(&fast_digest) {
            return Some(());
        }

        let permit = HASHING_PERMIT.acquire().await;
        let hash = hash.clone();
        let password = rest[1..].to_vec();
        let (is_valid, _) = clock::blocking(move || (matches_hash(&password, &hash), permit)).await?;
        if !is_valid {
            return None;
        }

        let _ = verified_digest.set(fast_digest);
        Some(())
    }
}

fn matches_hash(password: &[u8], hash: &str) -> bool {
    // Compare digests first, so that the timing reveals nothing about the hash.
    let is_equal = |a: &str, b: &str| Md5::digest(a) == Md5::digest(b) && a == b;

    if let Some((salt, expected)) = hash.strip_prefix("$apr1$").and_then(|rest| rest.split_once('$')) {
        return is_equal(&apr1(password, salt.as_bytes()), expected);
    }

    match hash.strip_prefix("{SHA}") {
        Some(expected) => is_equal(&STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password)), expected),
        None => bcrypt::verify(password, hash).unwrap_or(false),
    }
}

/// Apache's variant of MD5-crypt, the default of `htpasswd`.
fn apr1(password: &[u8], salt: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    /// The order of the digest's bytes in the encoded number, most significant first.
    const ORDER: [usize; 16] = [11, 4, 10, 5, 3, 9, 15, 2, 8, 14, 1, 7, 13, 0, 6, 12];

    let length = password.len();
    let mut seed = [password, b"$apr1$", salt].concat();
    seed.extend(Md5::digest([password, salt, password].concat()).iter().cycle().take(length));
    seed.extend(
        (0..usize::BITS - length.leading_zeros())
            .map(|bit| if length >> bit & 1 == 1 { 0 } else { password[0] }),
    );

    let sum = (0..1000).fold(Md5::digest(seed), |sum, round| {
        let (first, last) = if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let unless_multiple_of = |divisor, part| if round % divisor == 0 { &[][..] } else { part };
        Md5::digest([first, unless_multiple_of(3, salt), unless_multiple_of(7, password), last].concat())
    });

    let number = u128::from_be_bytes(ORDER.map(|at| sum[at]));
    (0..22).map(|digit| char::from(DIGITS[(number >> (6 * digit)) as usize & 63])).collect()
}
