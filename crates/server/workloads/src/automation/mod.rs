//! What the cluster does without a person: triggers and their webhooks, schedules and
//! autoscaling.

pub mod autoscaling;
pub mod schedules;
pub(crate) mod triggers;
pub mod webhooks;

use conduct_base::setup::Setup;

use crate::projects::client_program::ClientProgram;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    if let Some(key) = setup.app.secrets_key.clone() {
        setup.task("triggers", move |app| {
            let program = ClientProgram::clone(app.part::<ClientProgram>());
            triggers::run(app.node.clone(), key.clone(), program, app.audit().clone())
        });
    }
    setup.task("autoscaling", autoscaling::report_load);
    setup.server_task("schedules", |app| schedules::report_due_times(app.node.clone()));
    Ok(())
}
