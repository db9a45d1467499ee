//! Simulated workload for key rotation, which re-encrypts secrets while an operator changes them.

use conduct_model::WallTime;
use conduct_node::{Command, Secret};

use crate::bugs::Bug;
use crate::history::{ClientKind, SecretChange};
use crate::time::{SimRng, SimTime, millis};
use crate::world::World;

/// Time for a new secret to reach all nodes of a healthy cluster.
const PROPAGATION_TIME: SimTime = millis(1_500);

fn secret(encrypted: &str) -> Secret {
    Secret {
        encrypted: encrypted.into(),
        changed_at: WallTime::default(),
        changed_by: encrypted.to_owned(),
    }
}

impl World {
    /// Creates a secret, and later replaces or removes it while it is being re-encrypted.
    pub fn rotate_keys(&mut self) {
        let mut rng = SimRng::new(self.clients.rng.next_u64(), "keys", 0);
        let node = rng.below(self.machines.len() as u64) as usize;
        let name = format!("vault/s{}", rng.next_u64());
        self.send_change(node, Command::set(&name, &secret("old")));

        let [reencrypt_at, change_at] =
            [(); 2].map(|()| self.now + PROPAGATION_TIME + millis(rng.below(20)));
        let value = (rng.below(3) == 0).then(|| secret("new"));
        let changed = name.clone();
        self.schedule_fault_event(change_at, move |world| world.set_secret(node, changed, value));
        self.schedule_fault_event(reencrypt_at, move |world| world.reencrypt(&name));
    }

    fn set_secret(&mut self, node: usize, name: String, value: Option<Secret>) {
        if self.view(node).is_none_or(|view| view.objects.version::<Secret>(&name).is_none()) {
            return;
        }

        let command = match &value {
            Some(value) => Command::set(&name, value),
            None => Command::delete::<Secret>(&name),
        };
        self.record_clock_skew();
        let client = self.send_command(node, SimTime::ZERO, ClientKind::Scenario, command);
        let changed_by = value.map(|value| value.changed_by);
        self.history.secrets.push(SecretChange { client, name, changed_by, at: self.now });
    }

    /// Re-encrypts a secret on every node that considers itself the coordinator.
    fn reencrypt(&mut self, name: &str) {
        for node in self.all_nodes() {
            let view = self.view(node).filter(conduct_node::View::is_first_voter);
            let Some(version) = view.and_then(|view| view.objects.version::<Secret>(name)) else {
                continue;
            };
            let command = if self.bugs.has(Bug::OverwrittenSecret) {
                Command::set(name, &secret("old"))
            } else {
                Command::Reencrypt { name: name.to_owned(), version, encrypted: "rotated".into() }
            };
            self.send_command(node, SimTime::ZERO, ClientKind::OneShot, command);
        }
    }
}
