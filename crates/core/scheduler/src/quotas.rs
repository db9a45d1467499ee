//! Quotas: how much the systems that match a pattern may have together.

use std::fmt;

use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, Resources, SortedMap, SystemName, VolumeName};
use serde::{Deserialize, Serialize};

/// `*` stands for any characters. The first place of a part between two stars is as good as any later
/// one, so the name is read only once.
pub fn matches(pattern: &str, name: &str) -> bool {
    let Some((begin, rest)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = name.strip_prefix(begin).and_then(|name| name.strip_suffix(end));
    between.is_some_and(|between| {
        middle.split('*').try_fold(between, |rest, part| Some(rest.split_once(part)?.1)).is_some()
    })
}

/// Whether a quota or a scope includes a system. `shop-*` also covers `shop`.
pub fn covers(pattern: &str, system: &str) -> bool {
    matches(pattern, system) || pattern.strip_suffix("-*") == Some(system)
}

/// What a quota can limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Measure {
    Instances,
    /// In thousandths of a processor.
    Cpus,
    /// In bytes.
    Memory,
    /// In bytes, of instances and volumes.
    Disk,
    Volumes,
    Secrets,
}

/// A number for each [`Measure`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Amounts([u64; 6]);

impl Amounts {
    /// What one instance of a bundle counts toward quotas.
    pub fn of_descriptor(bundle: &Descriptor) -> Amounts {
        Amounts::of_instance(bundle.needs.plus(&bundle.burst))
    }

    /// From this size on, a limit of an instance means that it has none.
    pub const UNLIMITED_BYTES: u64 = 1 << 50;

    pub const SECRET: Amounts = Amounts([0, 0, 0, 0, 0, 1]);

    /// `most` is what the instance may use.
    pub const fn of_instance(most: Resources) -> Amounts {
        Amounts([1, most.cpu_millis, most.memory_bytes, most.disk_bytes, 0, 0])
    }

    pub const fn of_volume(size_bytes: u64) -> Amounts {
        Amounts([0, 0, 0, size_bytes, 1, 0])
    }

    pub const fn get(&self, measure: Measure) -> u64 {
        self.0[measure as usize]
    }

    #[must_use]
    pub fn times(self, count: u32) -> Amounts {
        Amounts(self.0.map(|it| it.saturating_mul(count.into())))
    }

    #[must_use]
    pub fn plus(self, other: Amounts) -> Amounts {
        self.combine(other, u64::saturating_add)
    }

    /// Never less than nothing.
    #[must_use]
    pub fn minus(self, other: Amounts) -> Amounts {
        self.combine(other, u64::saturating_sub)
    }

    #[must_use]
    pub fn at_least(self, other: Amounts) -> Amounts {
        self.combine(other, u64::max)
    }

    fn combine(self, other: Amounts, both: fn(u64, u64) -> u64) -> Amounts {
        Amounts(std::array::from_fn(|at| both(self.0[at], other.0[at])))
    }
}

impl std::iter::Sum for Amounts {
    fn sum<I: Iterator<Item = Amounts>>(all: I) -> Amounts {
        all.fold(Amounts::default(), Amounts::plus)
    }
}

/// The limits for all systems together that a pattern [`covers`]. The pattern is its name.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Quota {
    pub limits: SortedMap<Measure, u64>,
}

impl Quota {
    /// The first limit that `more` would exceed. A limit that is exceeded already does not stand
    /// against what needs nothing of it.
    pub fn excess(&self, pattern: &str, used: Amounts, more: Amounts) -> Option<Excess> {
        self.limits.iter().find_map(|(&measure, &limit)| {
            let needed = more.get(measure);
            (needed > limit.saturating_sub(used.get(measure))).then(|| Excess {
                pattern: pattern.to_owned(),
                measure,
                limit,
                needed,
            })
        })
    }
}

/// The limit of a quota that has no room for something.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Excess {
    pub pattern: String,
    pub measure: Measure,
    pub limit: u64,
    pub needed: u64,
}

impl Measure {
    /// With its unit: `3 instances`, `2 GiB of memory`.
    pub fn describe(self, amount: u64) -> String {
        let plural = if amount == 1 { "" } else { "s" };
        match self {
            Measure::Instances => format!("{amount} instance{plural}"),
            Measure::Cpus => Cpus(amount).to_string(),
            Measure::Memory => format!("{} of memory", Bytes(amount)),
            Measure::Disk => format!("{} of disk", Bytes(amount)),
            Measure::Volumes => format!("{amount} volume{plural}"),
            Measure::Secrets => format!("{amount} secret{plural}"),
        }
    }
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Excess { pattern, measure, limit, needed } = self;
        write!(f, "the quota {pattern} allows {}", measure.describe(*limit))?;
        let has_no_limit = *needed >= Amounts::UNLIMITED_BYTES;
        match measure {
            Measure::Memory if has_no_limit => {
                f.write_str(", and the service has no limit: set mem_limit")
            }
            Measure::Disk if has_no_limit => {
                f.write_str(", and the service has no limit: set disk-limit in x-conduct.conf")
            }
            _ => write!(f, ", and has no room for {} more", measure.describe(*needed)),
        }
    }
}

/// The quotas, and what the systems under them have, as one node knows it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ledger {
    /// By pattern.
    pub quotas: SortedMap<String, Quota>,
    /// As [`reserved`](crate::reserved) computes it.
    pub reserved: SortedMap<SystemName, Amounts>,
}

impl Ledger {
    /// The quotas that limit the instances or volumes of a system.
    pub fn quotas_of(&self, system: &SystemName) -> impl Iterator<Item = (&String, &Quota)> {
        self.quotas.iter().filter(move |(pattern, quota)| {
            quota.limits.keys().any(|it| *it != Measure::Secrets)
                && covers(pattern, system.as_str())
        })
    }

    /// The same, each with what its other systems have.
    pub(crate) fn room(&self, system: &SystemName) -> Vec<(&str, &Quota, Amounts)> {
        let with_others = self.quotas_of(system).map(|(pattern, quota)| {
            let all = self.reserved.iter();
            let others = all.filter(|(it, _)| *it != system && covers(pattern, it.as_str()));
            (pattern.as_str(), quota, others.map(|(_, it)| *it).sum())
        });
        with_others.collect()
    }
}

/// What a system may have, wants or has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Shares {
    /// Never 0.
    pub(crate) instances: SortedMap<BundleId, u32>,
    /// Sizes in bytes; 0 for a volume without a size.
    pub(crate) volumes: SortedMap<VolumeName, u64>,
}

/// The part of an assignment that only systems under a quota have.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QuotaState {
    pub(crate) granted: Shares,
    /// Includes what is granted.
    pub(crate) claim: Option<Shares>,
    /// How many instances of a bundle get no share, and why.
    pub waiting: SortedMap<BundleId, (u32, Excess)>,
}

/// Thousandths of a processor, without needless zeros: `0.5 CPUs`.
pub(crate) struct Cpus(pub(crate) u64);

impl fmt::Display for Cpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fraction = format!("{:03}", self.0 % 1000);
        let fraction = fraction.trim_end_matches('0');
        let point = if fraction.is_empty() { "" } else { "." };
        let unit = if self.0 == 1000 { "CPU" } else { "CPUs" };
        write!(f, "{}{point}{fraction} {unit}", self.0 / 1000)
    }
}

/// In the unit that people would choose, rounded down: `300 MiB`, `1.5 GiB`.
pub(crate) struct Bytes(pub(crate) u64);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, name) = match self.0 {
            0..1024 => return write!(f, "{} B", self.0),
            1024..0x10_0000 => (1 << 10, "KiB"),
            0x10_0000..0x4000_0000 => (1 << 20, "MiB"),
            0x4000_0000..0x100_0000_0000 => (1_u64 << 30, "GiB"),
            _ => (1 << 40, "TiB"),
        };
        let tenths = (u128::from(self.0) * 10 / u128::from(unit)) as u64;
        match (tenths / 10, tenths % 10) {
            (whole, 0) | (whole @ 100.., _) => write!(f, "{whole} {name}"),
            (whole, tenth) => write!(f, "{whole}.{tenth} {name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_characters() {
        for (pattern, name, expected) in [
            ("shop", "shop", true),
            ("shop", "shop-1", false),
            ("shop-*", "shop-web", true),
            ("shop-*", "shop-", true),
            ("shop-*", "shop", false),
            ("*", "", true),
            ("*-web", "shop-é-web", true),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "a-c-b", false),
            ("ab*ba", "aba", false),
            ("a**b", "ab", true),
            ("*a*a*", "a", false),
            // Trying every place for every star would take years.
            (&format!("{}*b*", "*a".repeat(30)), &"a".repeat(200), false),
        ] {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
    }
}
