//! Models the nftables table `ip conduct` and computes the `nft` commands that update it
//! incrementally.

use std::io;

use conduct_model::SortedMap;
use nix::libc;

use crate::namespace::nft;
use crate::netlink::{Netlink, attribute};

/// Initial nftables rules, which drop all packets until the router has loaded the real rules.
pub(crate) const DENY_ALL: &str = "table ip conduct
delete table ip conduct
table ip conduct {
    chain forward { type filter hook forward priority 0; policy drop; }
    chain input { type filter hook input priority 0; policy drop; }
}\n";

/// Maximum size of an nftables transaction without root, where `nft` cannot grow its 208 KiB socket
/// buffer.
const TRANSACTION_BYTES_MAX: usize = 192 << 10;
/// Worst-case netlink bytes per line and per character of an `nft` command. Used to estimate the
/// size of a transaction.
const BYTES_PER_LINE_MAX: usize = 300;
const BYTES_PER_CHAR_MAX: usize = 3;
const ELEMENTS_PER_COMMAND_MAX: usize = 256;

const GET_RULE: u16 = (libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_GETRULE) as u16;
const TABLE_ATTRIBUTE: u16 = 1;
const CHAIN_ATTRIBUTE: u16 = 2;

/// Contents of the router's nftables table. Updates compare chains and sets by name, so a name must
/// never be reused for a different purpose.
#[derive(Default)]
pub(crate) struct Ruleset {
    /// The nftables chains that never change, including the base chains attached to netfilter
    /// hooks.
    pub(crate) hooks: String,
    pub(crate) chains: SortedMap<String, String>,
    pub(crate) sets: SortedMap<String, Set>,
}

/// An nftables set or map. A map uses the `key : value` syntax in its type and its elements.
pub(crate) struct Set {
    pub(crate) kind: &'static str,
    /// Elements of the nftables set or map. Each key maps to its ` : value` suffix, which is empty
    /// for a plain set.
    pub(crate) elements: SortedMap<String, String>,
}

impl Ruleset {
    /// Loads the nftables changes since `old` into the kernel, or replaces the whole table if `old`
    /// is `None`.
    ///
    /// The update is normally atomic. A rootless node has a transaction size limit, so it applies
    /// large updates in parts. Even then, a packet that both the old and the new rules block stays
    /// blocked throughout.
    pub(crate) fn load(&self, old: Option<&Ruleset>) -> io::Result<()> {
        let commands = self.commands(old);
        if commands.is_empty() {
            return Ok(());
        }
        match nft(&commands.concat()) {
            Err(error) if error.to_string().contains("Message too long") => {
                split_into_transactions(commands)
                    .iter()
                    .try_for_each(|transaction| nft(transaction).map(drop))
            }
            result => result.map(drop),
        }
    }

    fn commands(&self, old: Option<&Ruleset>) -> Vec<String> {
        let empty = Ruleset::default();
        let is_first = old.is_none();
        let old = old.unwrap_or(&empty);
        let mut commands = Vec::new();

        commands.extend(is_first.then(|| DENY_ALL.to_owned()));
        for (name, Set { kind, .. }) in
            self.sets.iter().filter(|entry| !old.sets.contains_key(entry.0))
        {
            let keyword = if kind.contains(':') { "map" } else { "set" };
            commands.push(format!("add {keyword} ip conduct {name} {{ type {kind}; }}\n"));
        }
        let new = self.chains.keys().filter(|name| !old.chains.contains_key(*name));
        commands.extend(new.map(|name| format!("add chain ip conduct {name}\n")));
        commands.extend(is_first.then(|| format!("table ip conduct {{\n{}}}\n", self.hooks)));

        for (name, set) in &old.sets {
            let removed = set.difference(self.sets.get(name)).map(|(key, _)| key.clone());
            commands.extend(change_elements("delete", name, removed));
        }
        for (name, rules) in
            self.chains.iter().filter(|entry| old.chains.get(entry.0) != Some(entry.1))
        {
            commands.push(format!("flush chain ip conduct {name}\n"));
            commands
                .extend(rules.lines().map(|rule| format!("add rule ip conduct {name} {rule}\n")));
        }

        // Fill the verdict maps last, so that packets only enter a chain once its sets are
        // complete.
        let (verdicts, others): (Vec<_>, Vec<_>) =
            self.sets.iter().partition(|(_, set)| set.kind.ends_with("verdict"));
        for (name, set) in others.into_iter().chain(verdicts) {
            let added =
                set.difference(old.sets.get(name)).map(|(key, rest)| format!("{key}{rest}"));
            commands.extend(change_elements("add", name, added));
        }

        for verb in ["flush", "delete"] {
            let removed = old.chains.keys().filter(|name| !self.chains.contains_key(*name));
            commands.extend(removed.map(|name| format!("{verb} chain ip conduct {name}\n")));
        }
        let removed = old.sets.keys().filter(|name| !self.sets.contains_key(*name));
        commands.extend(removed.map(|name| format!("delete set ip conduct {name}\n")));
        commands
    }
}

impl Set {
    fn difference(&self, other: Option<&Set>) -> impl Iterator<Item = (&String, &String)> {
        let differs = other.is_none_or(|set| set.elements != self.elements);
        self.elements.iter().filter(move |(key, rest)| {
            differs && other.and_then(|set| set.elements.get(*key)) != Some(rest)
        })
    }
}

fn split_into_transactions(commands: Vec<String>) -> Vec<String> {
    let mut transactions = Vec::<String>::new();
    let mut remaining = 0;
    for command in commands {
        let bytes =
            command.lines().count() * BYTES_PER_LINE_MAX + command.len() * BYTES_PER_CHAR_MAX;
        match transactions.last_mut() {
            Some(last) if bytes <= remaining => *last += &command,
            _ => {
                transactions.push(command);
                remaining = TRANSACTION_BYTES_MAX;
            }
        }
        remaining = remaining.saturating_sub(bytes);
    }
    transactions
}

fn change_elements(verb: &str, set: &str, elements: impl Iterator<Item = String>) -> Vec<String> {
    let command =
        |chunk: &[_]| format!("{verb} element ip conduct {set} {{ {} }}\n", chunk.join(", "));
    Vec::from_iter(elements).chunks(ELEMENTS_PER_COMMAND_MAX).map(command).collect()
}

/// Returns whether `chain` exists in the nftables table `ip conduct` and has any rules.
///
/// Used to detect that another process has removed our rules, for example with `nft flush ruleset`
/// or `systemctl restart nftables`. The check uses netlink, so it is cheap enough for polling.
pub(crate) fn has_rules(chain: &str) -> io::Result<bool> {
    has_rules_in(libc::NFPROTO_IPV4 as u8, "conduct", chain)
}

pub(crate) fn has_rules_in(family: u8, table: &str, chain: &str) -> io::Result<bool> {
    let netlink = Netlink::open(libc::NETLINK_NETFILTER)?;
    let mut filter = attribute(TABLE_ATTRIBUTE, format!("{table}\0").as_bytes());
    filter.extend(attribute(CHAIN_ATTRIBUTE, format!("{chain}\0").as_bytes()));

    let mut is_found = false;
    netlink.request(GET_RULE, libc::NLM_F_DUMP, [family, 0, 0, 0], &filter, |_| is_found = true)?;
    Ok(is_found)
}
