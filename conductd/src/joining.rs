//! How machines join: the tokens that this node has made, and who is accepted by them.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use conduct_api::AuditResult;
use conduct_http::{AuditLog as _, Author, random_id};
use conduct_model::{Digest, Span, Time, Wall};
use conduct_net::{Authority, JoinHandler, JoinRefusal, JoinToken, Welcome, is_core};
use conduct_node::View;
use rand::TryRng as _;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::audit::Audit;
use crate::clock;
use crate::secrets_key::SecretsKey;
use crate::state_dir::{DiskError, create_folder, open_file, replace_file, sync_folder};

pub(crate) const TOKEN_LIFE_MAX: Span = Span::secs(60 * 60);
/// How many nodes can join with one token.
pub(crate) const TOKEN_NODES_MAX: u8 = 100;
/// Tokens are kept so much longer, so that a second use is refused with the true reason.
const TOKEN_MEMORY: Span = Span::secs(24 * 60 * 60);

/// Refused tries of one address within a span of time.
const TRIES_MAX: usize = 5;
const TRIES_SPAN: Span = Span::secs(60);
/// Above this, the address whose last try is the oldest is forgotten.
const ADDRESSES_MAX: usize = 1024;

/// The folder `tokens` below the state folder: a file for each token, named by the digest of its
/// secret, with the time of its expiry. `conductd token` writes it, a running daemon reads it.
///
/// A token for several nodes has a file for each. A used file is renamed, and of two joiners only one
/// can rename it.
#[derive(Debug, Clone)]
pub(crate) struct Tokens(PathBuf);

impl Tokens {
    pub(crate) fn of(state_dir: &Path) -> Tokens {
        Tokens(state_dir.join("tokens"))
    }

    pub(crate) fn create(
        &self,
        cluster: Digest,
        life: Span,
        nodes: u8,
        now: Wall,
    ) -> Result<JoinToken, DiskError> {
        create_folder(&self.0)?;
        self.remove_expired(now)?;
        let mut secret = [0; 32];
        let filled = rand::rngs::SysRng.try_fill_bytes(&mut secret);
        filled.expect("the kernel has randomness as soon as processes run");
        let token = JoinToken {
            cluster,
            secret,
            expires: Wall::from_millis(now.as_millis() + life.as_millis()),
        };
        for path in self.paths(&secret).take(nodes.into()) {
            let mut file = open_file(&path)?;
            write!(file, "{}", token.expires.as_millis())
                .and_then(|()| file.sync_all())
                .map_err(DiskError::at("write", &path))?;
        }
        sync_folder(&self.0)?;
        Ok(token)
    }

    /// Whether a node could join with this secret now.
    fn check(&self, secret: &[u8; 32], now: Wall) -> Result<(), JoinRefusal> {
        match self.paths(secret).find_map(|path| expiry(&path)) {
            Some(expires) if expires < now => Err(JoinRefusal::Expired),
            Some(_) => Ok(()),
            None if self.paths(secret).any(|path| used(&path).exists()) => Err(JoinRefusal::Used),
            None => Err(JoinRefusal::Unknown),
        }
    }

    /// Uses a token up. That is on disk before anybody is accepted by it.
    fn redeem(&self, secret: &[u8; 32], now: Wall) -> Result<(), JoinRefusal> {
        self.check(secret, now)?;
        if !self.paths(secret).any(|path| fs::rename(&path, used(&path)).is_ok()) {
            return Err(JoinRefusal::Used);
        }
        sync_folder(&self.0).map_err(|error| {
            tracing::error!(%error, "join token not marked as used");
            JoinRefusal::Used
        })
    }

    /// All files that a token can have.
    fn paths(&self, secret: &[u8; 32]) -> impl Iterator<Item = PathBuf> {
        let digest = Digest::of(secret);
        (1..=TOKEN_NODES_MAX).map(move |number| match number {
            1 => self.0.join(digest.to_string()),
            number => self.0.join(format!("{digest}-{number}")),
        })
    }

    fn remove_expired(&self, now: Wall) -> Result<(), DiskError> {
        let failed = DiskError::at("clean up", &self.0);
        for entry in fs::read_dir(&self.0).map_err(&failed)? {
            let path = entry.map_err(&failed)?.path();
            let is_kept = expiry(&path)
                .is_some_and(|it| it.as_millis() + TOKEN_MEMORY.as_millis() >= now.as_millis());
            if !is_kept {
                fs::remove_file(&path).map_err(&failed)?;
            }
        }
        Ok(())
    }
}

fn used(path: &Path) -> PathBuf {
    path.with_extension("used")
}

fn expiry(path: &Path) -> Option<Wall> {
    let text = fs::read_to_string(path).ok()?;
    Some(Wall::from_millis(text.parse().ok()?))
}

/// What a member tells a node that it accepts.
#[derive(Serialize, Deserialize)]
pub(crate) struct WelcomeMessage {
    /// Not for agents.
    pub(crate) secrets_key: Option<SecretsKey>,
    pub(crate) members: Vec<SocketAddr>,
}

/// Accepts nodes that have a token of this node.
pub(crate) struct TokenHandler {
    pub(crate) audit: Audit,
    pub(crate) tokens: Tokens,
    pub(crate) authority: Arc<Authority>,
    pub(crate) own: SocketAddr,
    pub(crate) views: watch::Receiver<Arc<View>>,
    pub(crate) tries: RefusedTries,
}

impl JoinHandler for TokenHandler {
    fn redeem(
        &self,
        from: SocketAddr,
        secret: [u8; 32],
        request: &[u8],
    ) -> Result<Welcome, JoinRefusal> {
        let now = clock::time();
        if self.tries.are_too_many(from.ip(), now) {
            return Err(JoinRefusal::TooManyTries);
        }
        let author = Author::anyone(from.ip().to_canonical(), "conductd join", random_id());
        let outcome = self.accept(&secret, request, &author);
        if let Err(reason) = &outcome {
            self.audit.record_refusal(author, "join", reason.to_string());
            self.tries.add(from.ip(), now);
        }
        outcome
    }
}

impl TokenHandler {
    async fn use_token(
        &self,
        secret: &[u8; 32],
        now: Wall,
        author: Author,
    ) -> Result<(), JoinRefusal> {
        let change = format!("join with the join token {}", Digest::of(secret).short());
        let pending = self.audit.begin(author, change, None).await.map_err(|error| {
            tracing::error!(%error, "join refused");
            JoinRefusal::Quarantined
        })?;
        let redeemed = self.tokens.redeem(secret, now);
        let result = if redeemed.is_ok() { AuditResult::Done } else { AuditResult::Refused };
        self.audit.finish(pending, result, redeemed.as_ref().err().map(ToString::to_string)).await;
        redeemed
    }

    fn accept(
        &self,
        secret: &[u8; 32],
        request: &[u8],
        author: &Author,
    ) -> Result<Welcome, JoinRefusal> {
        let members = {
            let view = self.views.borrow();
            if view.quarantine.is_some() {
                return Err(JoinRefusal::Quarantined);
            }
            let others = view.members.iter().filter(|(key, _)| **key != view.node);
            let others = others.filter_map(|(_, member)| member.address);
            std::iter::once(self.own).chain(others).collect()
        };
        let now = clock::wall();
        self.tokens.check(secret, now)?;
        // Signed before the token is used up: a request that cannot be signed costs no token.
        let certificate = self.authority.sign(request).map_err(|error| {
            tracing::warn!(%error, "certificate request of a joiner not signed");
            JoinRefusal::BadRequest
        })?;
        Handle::current().block_on(self.use_token(secret, now, author.clone()))?;
        let secrets_key = is_core(&certificate).then(|| SecretsKey::of(&self.authority));
        let message = WelcomeMessage { members, secrets_key };
        Ok(Welcome {
            certificate,
            authority: self.authority.certificate_der().to_vec(),
            message: serde_json::to_vec(&message).expect("addresses are JSON"),
        })
    }
}

/// Refused tries to join, by address.
#[derive(Default)]
pub(crate) struct RefusedTries(Mutex<BTreeMap<IpAddr, VecDeque<Time>>>);

impl RefusedTries {
    fn are_too_many(&self, from: IpAddr, now: Time) -> bool {
        let mut tries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(times) = tries.get_mut(&from) else {
            return false;
        };
        times.retain(|at| now.since(*at) < TRIES_SPAN);
        times.len() >= TRIES_MAX
    }

    fn add(&self, from: IpAddr, now: Time) {
        let mut tries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tries.entry(from).or_default().push_back(now);
        if tries.len() > ADDRESSES_MAX {
            let oldest = tries.iter().min_by_key(|(_, times)| times.back().copied());
            let oldest = oldest.map(|(address, _)| *address);
            oldest.and_then(|address| tries.remove(&address));
        }
    }
}

/// Writes down the members that a new node was told of. After its first start it knows them from its
/// records.
pub(crate) fn write_seeds(state_dir: &Path, members: &[SocketAddr]) -> Result<(), DiskError> {
    let lines = members.iter().map(|member| format!("{member}\n"));
    replace_file(&state_dir.join("seeds"), &lines.collect::<String>())
}

pub(crate) fn read_seeds(state_dir: &Path) -> Result<Vec<SocketAddr>, DiskError> {
    let path = state_dir.join("seeds");
    match File::open(&path).and_then(std::io::read_to_string) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(DiskError::at("read", &path)(error)),
        Ok(text) => Ok(text.lines().filter_map(|line| line.parse().ok()).collect()),
    }
}

/// The file that lets a node begin a new cluster, once. It is outside `keys/`, so that a copy of the
/// keys cannot begin a second one.
pub(crate) struct BootstrapPermit(PathBuf);

impl BootstrapPermit {
    pub(crate) fn of(state_dir: &Path) -> BootstrapPermit {
        BootstrapPermit(state_dir.join("bootstrap"))
    }

    pub(crate) fn create(&self) -> Result<(), DiskError> {
        replace_file(&self.0, "")
    }

    pub(crate) fn exists(&self) -> Result<bool, DiskError> {
        self.0.try_exists().map_err(DiskError::at("read", &self.0))
    }

    /// Removes the file when the node leaves quarantine: then its voters are on disk.
    pub(crate) async fn remove_after_use(self, mut views: watch::Receiver<Arc<View>>) {
        if views.wait_for(|view| view.quarantine.is_none()).await.is_ok()
            && let Err(error) = fs::remove_file(&self.0)
        {
            tracing::warn!(%error, path = %self.0.display(), "file not removed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Wall = Wall::from_millis(1_700_000_000_000);

    fn later(seconds: u64) -> Wall {
        Wall::from_millis(NOW.as_millis() + seconds * 1000)
    }

    #[test]
    fn a_token_is_good_for_one_node_and_an_hour() {
        let folder = tempfile::tempdir().unwrap();
        let tokens = Tokens::of(folder.path());
        let create = |now| {
            let token = tokens.create(Digest::of(b"cluster"), TOKEN_LIFE_MAX, 1, now);
            token.unwrap().secret
        };
        let secret = create(NOW);
        assert_eq!(tokens.redeem(&[1; 32], NOW), Err(JoinRefusal::Unknown));
        let expired = tokens.redeem(&secret, later(3601));
        assert_eq!(expired, Err(JoinRefusal::Expired));
        assert_eq!(tokens.redeem(&secret, later(3599)), Ok(()));
        assert_eq!(tokens.redeem(&secret, later(3599)), Err(JoinRefusal::Used));

        let younger = create(later(3600));
        create(later(25 * 3600 + 1));
        let forgotten = tokens.check(&secret, later(3600));
        assert_eq!(forgotten, Err(JoinRefusal::Unknown));
        assert_eq!(tokens.check(&younger, later(3600)), Ok(()));
    }

    #[test]
    fn a_token_for_three_nodes_admits_three_of_those_that_come_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let tokens = Tokens::of(folder.path());
        let secret = tokens.create(Digest::of(b"cluster"), TOKEN_LIFE_MAX, 3, NOW).unwrap().secret;
        let admitted = std::thread::scope(|scope| {
            let joiners = [(); 8].map(|()| scope.spawn(|| tokens.redeem(&secret, NOW)));
            joiners.into_iter().filter_map(|it| it.join().unwrap().ok()).count()
        });
        assert_eq!(admitted, 3);
        assert_eq!(tokens.check(&secret, NOW), Err(JoinRefusal::Used));
    }

    #[test]
    fn an_address_that_guesses_has_to_wait_and_others_do_not() {
        let tries = RefusedTries::default();
        let (guesser, other) = (IpAddr::from([127, 0, 0, 9]), IpAddr::from([127, 0, 0, 8]));
        let at = |seconds: u64| Time::from_millis(seconds * 1000);
        for second in 0..5 {
            assert!(!tries.are_too_many(guesser, at(second)));
            tries.add(guesser, at(second));
        }
        assert!(tries.are_too_many(guesser, at(59)));
        assert!(!tries.are_too_many(other, at(59)));
        assert!(!tries.are_too_many(guesser, at(61)));
        for number in 0..3000_u32 {
            tries.add(IpAddr::from(number.to_be_bytes()), at(100));
        }
        assert_eq!(tries.0.lock().unwrap().len(), ADDRESSES_MAX);
    }

    #[test]
    fn the_members_of_a_welcome_are_read_back() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read_seeds(folder.path()).unwrap(), []);
        let members = ["127.0.0.1:9004", "[::1]:9004"].map(|text| text.parse().unwrap());
        write_seeds(folder.path(), &members).unwrap();
        assert_eq!(read_seeds(folder.path()).unwrap(), members);
    }
}
