//! What the table `ip conduct` contains, and the commands of `nft` that lead from one content to the next.

use std::io;

use conduct_model::SortedMap;
use nix::libc;

use crate::namespace::nft;
use crate::netlink::{Netlink, attribute};

/// For a router without rules. It lets no packet pass.
pub(crate) const CLOSED: &str = "table ip conduct
delete table ip conduct
table ip conduct {
    chain forward { type filter hook forward priority 0; policy drop; }
    chain input { type filter hook input priority 0; policy drop; }
}\n";

/// Without root, `nft` cannot enlarge the buffer of its socket, which has 208 KiB.
const TRANSACTION_BYTES_MAX: usize = 192 << 10;
/// The kernel's form of a command is smaller than these make it.
const BYTES_PER_LINE_MAX: usize = 300;
const BYTES_PER_CHAR_MAX: usize = 3;
const ELEMENTS_PER_COMMAND_MAX: usize = 256;

const GET_RULE: u16 = (libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_GETRULE) as u16;
const IPV4_HEADER: [u8; 4] = [libc::NFPROTO_IPV4 as u8, 0, 0, 0];
const TABLE_ATTRIBUTE: u16 = 1;
const CHAIN_ATTRIBUTE: u16 = 2;
const TABLE_NAME: &[u8] = b"conduct\0";

/// A name must keep its meaning from one ruleset to the next.
#[derive(Default)]
pub(crate) struct Ruleset {
    /// The chains that never change, with those that the kernel calls.
    pub(crate) hooks: String,
    pub(crate) chains: SortedMap<String, String>,
    pub(crate) sets: SortedMap<String, Set>,
}

/// Also a map. Then its type and its values have a colon.
pub(crate) struct Set {
    pub(crate) kind: &'static str,
    /// Each key with the text that follows it.
    pub(crate) elements: SortedMap<String, String>,
}

impl Ruleset {
    /// Without `old`, it replaces whatever the kernel has. It takes one transaction, unless that is too large
    /// for a node without root. Between several, no packet passes that both rulesets would stop.
    pub(crate) fn load(&self, old: Option<&Ruleset>) -> io::Result<()> {
        let commands = self.commands(old);
        if commands.is_empty() {
            return Ok(());
        }
        match nft(&commands.concat()) {
            Err(why) if why.to_string().contains("Message too long") => {
                small_transactions(commands).iter().try_for_each(|it| nft(it).map(drop))
            }
            loaded => loaded.map(drop),
        }
    }

    fn commands(&self, old: Option<&Ruleset>) -> Vec<String> {
        let (empty, is_first) = (Ruleset::default(), old.is_none());
        let (old, mut all) = (old.unwrap_or(&empty), Vec::new());
        all.extend(is_first.then(|| CLOSED.to_owned()));
        for (name, Set { kind, .. }) in self.sets.iter().filter(|it| !old.sets.contains_key(it.0)) {
            let what = if kind.contains(':') { "map" } else { "set" };
            all.push(format!("add {what} ip conduct {name} {{ type {kind}; }}\n"));
        }
        let new = self.chains.keys().filter(|it| !old.chains.contains_key(*it));
        all.extend(new.map(|name| format!("add chain ip conduct {name}\n")));
        all.extend(is_first.then(|| format!("table ip conduct {{\n{}}}\n", self.hooks)));
        for (name, set) in &old.sets {
            let gone = set.without(self.sets.get(name)).map(|(key, _)| key.clone());
            all.extend(change_elements("delete", name, gone));
        }
        for (name, rules) in self.chains.iter().filter(|it| old.chains.get(it.0) != Some(it.1)) {
            all.push(format!("flush chain ip conduct {name}\n"));
            all.extend(rules.lines().map(|it| format!("add rule ip conduct {name} {it}\n")));
        }
        // Packets get into a chain only when the sets of its rules are complete.
        let (verdicts, others): (Vec<_>, Vec<_>) =
            self.sets.iter().partition(|(_, it)| it.kind.ends_with("verdict"));
        for (name, set) in others.into_iter().chain(verdicts) {
            let added = set.without(old.sets.get(name)).map(|(key, rest)| format!("{key}{rest}"));
            all.extend(change_elements("add", name, added));
        }
        for verb in ["flush", "delete"] {
            let gone = old.chains.keys().filter(|it| !self.chains.contains_key(*it));
            all.extend(gone.map(|name| format!("{verb} chain ip conduct {name}\n")));
        }
        let gone = old.sets.keys().filter(|it| !self.sets.contains_key(*it));
        all.extend(gone.map(|name| format!("delete set ip conduct {name}\n")));
        all
    }
}

impl Set {
    fn without(&self, other: Option<&Set>) -> impl Iterator<Item = (&String, &String)> {
        let differs = other.is_none_or(|it| it.elements != self.elements);
        self.elements.iter().filter(move |(key, rest)| {
            differs && other.and_then(|it| it.elements.get(*key)) != Some(rest)
        })
    }
}

fn small_transactions(commands: Vec<String>) -> Vec<String> {
    let (mut transactions, mut room) = (Vec::<String>::new(), 0);
    for command in commands {
        let bytes =
            command.lines().count() * BYTES_PER_LINE_MAX + command.len() * BYTES_PER_CHAR_MAX;
        match transactions.last_mut() {
            Some(last) if bytes <= room => *last += &command,
            _ => {
                transactions.push(command);
                room = TRANSACTION_BYTES_MAX;
            }
        }
        room = room.saturating_sub(bytes);
    }
    transactions
}

fn change_elements(verb: &str, set: &str, elements: impl Iterator<Item = String>) -> Vec<String> {
    let command = |it: &[_]| format!("{verb} element ip conduct {set} {{ {} }}\n", it.join(", "));
    Vec::from_iter(elements).chunks(ELEMENTS_PER_COMMAND_MAX).map(command).collect()
}

/// Whether a chain of the table `ip conduct` exists and has any rules.
///
/// Detects nftables rules that another process has removed, as `nft flush ruleset` and
/// `systemctl restart nftables` do. The checks use netlink, so they are cheap enough to poll.
pub(crate) fn has_rules(chain: &str) -> io::Result<bool> {
    let netlink = Netlink::open(libc::NETLINK_NETFILTER)?;
    let mut filter = attribute(TABLE_ATTRIBUTE, TABLE_NAME);
    filter.extend(attribute(CHAIN_ATTRIBUTE, format!("{chain}\0").as_bytes()));

    let mut is_found = false;
    netlink.ask((GET_RULE, libc::NLM_F_DUMP, IPV4_HEADER), &filter, |_| is_found = true)?;
    Ok(is_found)
}
