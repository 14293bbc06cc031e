//! Basic authentication. Hashes are slow by design, so they run on other threads, a few at a time.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, Hash, RandomState},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use sha2::{Digest, Sha256};
use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};

use super::{INVALID, Refusal, Visit, hashes};
use crate::lock;

/// The time of a SHA-crypt hash grows with the password's length. `htpasswd` has the same limit.
const PASSWORD_BYTES: usize = 255;
const REMEMBERED: usize = 20_000;
const QUEUES: usize = 256;
const WAIT: Duration = Duration::from_secs(10);

const WRONG: Refusal =
    Refusal::new(StatusCode::UNAUTHORIZED, "this route needs a valid user name and password");
const NO_USERS: Refusal =
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "the passwords of this route are not available");
const BUSY: Refusal =
    Refusal::new(StatusCode::TOO_MANY_REQUESTS, "too many passwords are waiting to be checked");

/// Checks passwords for all routes.
///
/// A check waits in its client's queue, then in its tenant's, and then for a thread. So one client that guesses
/// passwords delays another by one check, and one tenant delays another by no more.
pub(in crate::ingress) struct Verifier {
    clients: Queues,
    tenants: Queues,
    threads: Arc<Semaphore>,
    /// A keyed digest of each hash and password that matched. A changed password has another hash.
    matched: Mutex<BTreeSet<[u8; 32]>>,
    key: [u8; 32],
}

/// A fixed number of queues, which keys share at random.
struct Queues(RandomState, Vec<Arc<Semaphore>>);

impl Queues {
    fn new() -> Self {
        Self(RandomState::new(), (0..QUEUES).map(|_| Arc::new(Semaphore::new(1))).collect())
    }

    fn of(&self, key: impl Hash) -> &Arc<Semaphore> {
        &self.1[self.0.hash_one(key) as usize % QUEUES]
    }
}

impl Default for Verifier {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            clients: Queues::new(),
            tenants: Queues::new(),
            threads: Arc::new(Semaphore::new((cores / 2).max(1))),
            matched: Mutex::default(),
            key: rand::random(),
        }
    }
}

impl Verifier {
    async fn verify(&self, visit: &Visit, hash: &str, password: Vec<u8>) -> Result<bool, Refusal> {
        let digest = Sha256::digest([&self.key[..], hash.as_bytes(), b":", &password].concat());
        let digest: [u8; 32] = digest.into();
        let client = visit.address.map(|address| match address {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits() >> 64,
        });
        let tenant = &visit.route.stats.tenant;
        let mut turns = vec![];
        for queue in [self.clients.of((tenant, client)), self.tenants.of(tenant), &self.threads] {
            // A browser sends many requests at once, and only the first needs the hash.
            if lock(&self.matched).contains(&digest) {
                return Ok(true);
            }
            let turn = timeout(WAIT, queue.clone().acquire_owned()).await;
            turns.push(turn.ok().and_then(Result::ok).ok_or(BUSY)?);
        }
        // The thread holds the turns, because it continues if the client leaves.
        let hash = hash.to_owned();
        let hashed = spawn_blocking(move || (hashes::matches(&hash, &password), turns));
        let (matches, _turns) = hashed.await.map_err(|_| INVALID)?;
        if matches {
            let mut matched = lock(&self.matched);
            if matched.len() >= REMEMBERED
                && let Some(&any) = matched.range(digest..).next().or(matched.first())
            {
                matched.remove(&any);
            }
            matched.insert(digest);
        }
        Ok(matches)
    }

    /// Keeps all hashes waiting until the result is dropped.
    #[cfg(test)]
    pub(in crate::ingress) fn occupy(&self) -> tokio::sync::SemaphorePermit<'_> {
        self.threads.try_acquire_many(self.threads.available_permits() as u32).unwrap()
    }
}

pub(super) async fn check(
    visit: &mut Visit,
    verifier: &Verifier,
    headers: &HeaderMap,
) -> Result<(), Refusal> {
    let users = &visit.rules.passwords.as_ref().ok_or(NO_USERS)?.users;
    let (_, any) = users.first_key_value().ok_or(NO_USERS)?;
    if let Some((user, password)) = credentials(headers) {
        // An unknown user takes as long as a known one.
        let own = users.get(&user);
        if verifier.verify(visit, own.unwrap_or(any), password).await? && own.is_some() {
            return Ok(());
        }
    }
    let challenge = format!("Basic realm=\"{}\", charset=\"UTF-8\"", visit.route.stats.route);
    let challenge = HeaderValue::try_from(challenge).map_err(|_| INVALID)?;
    visit.added.push((header::WWW_AUTHENTICATE, challenge));
    Err(WRONG)
}

fn credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    // Of two, the instance could read the one that was not checked.
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let value = values.next().filter(|_| values.next().is_none())?;
    let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
    let decoded = BASE64_STANDARD_NO_PAD.decode(encoded.trim().trim_end_matches('=')).ok()?;
    let mut parts = decoded.splitn(2, |byte| *byte == b':');
    let (user, password) = (str::from_utf8(parts.next()?).ok()?, parts.next()?);
    (scheme.eq_ignore_ascii_case("basic") && password.len() <= PASSWORD_BYTES)
        .then(|| (user.to_owned(), password.to_vec()))
}
