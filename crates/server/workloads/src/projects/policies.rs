//! Validates and describes the policies of a project's services. The rules are those for bundles.

use conduct_api as api;
use conduct_api::{RolloutPolicy, RolloutStart, RolloutStrategy, ServicePolicies};
use conduct_base::client::Client;
use conduct_base::error::ApiError;
use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, LogRetention, RateLimit, Restart, RolloutPlan, Strategy};
use conduct_node::{Autoscaling, Policies, View};

use crate::automation::{autoscaling, schedules};
use crate::rollouts;

const INTERVAL_MILLIS_MAX: u64 = 24 * 3_600_000;

pub(super) fn parse(
    view: &View,
    client: &Client,
    release: BundleId,
    request: &ServicePolicies,
) -> Result<Policies, ApiError> {
    let service = view.bundles.get(&release).and_then(|bundle| bundle.descriptor.as_deref());
    let service = service.ok_or_else(|| {
        ApiError::conflict(format_args!("this node cannot read the record of {}", release.short()))
    })?;
    let policies = validate(request.clone(), service).map_err(|reason| {
        ApiError::malformed(format_args!("{}: {reason}", service.display_name()))
    })?;

    // Any client may keep a query that an administrator has deployed.
    let query = |policy: Option<Autoscaling>| policy?.query.map(|query| (query.url, query.text));
    let requested = query(policies.autoscaling.clone());
    if requested.is_some() && requested != query(view.objects.autoscaling(service)) {
        autoscaling::check_query_role(client)?;
    }
    Ok(policies)
}

fn validate(request: ServicePolicies, service: &Descriptor) -> Result<Policies, String> {
    let ServicePolicies { schedule, autoscale, rate_limit, rollout, pre_start_of, logs } = request;
    if (schedule.is_some() || pre_start_of.is_some()) && service.restart != Restart::Never {
        return Err("a cron job or pre_start step cannot have a restart policy".to_owned());
    }
    if pre_start_of.as_deref().is_some_and(|name| name.len() > service.name.len()) {
        return Err("a pre_start step must be named after its service".to_owned());
    }

    Ok(Policies {
        schedule: schedule.map(schedules::parse_policy).transpose()?,
        autoscaling: autoscale
            .map(|policy| autoscaling::parse_policy(policy, service))
            .transpose()?,
        rate_limit: rate_limit.map(|limit| RateLimit {
            per_client: limit.per_client,
            per_service: limit.per_service,
        }),
        rollout: rollout.map(|policy| parse_rollout(policy, service)).transpose()?,
        pre_start_of,
        logs: logs.map(LogRetention::validate).transpose()?,
    })
}

fn parse_rollout(policy: RolloutPolicy, service: &Descriptor) -> Result<RolloutPlan, &'static str> {
    let RolloutPolicy { strategy, steps, interval_ms, sticky, manual } = policy;
    if !service.can_overlap {
        return Err("canary and blue-green deployments run two versions side by side, but the \
                    service is exclusive or uses volumes or host ports\n\
                    remove x-conduct.rollout");
    }
    if interval_ms > Some(INTERVAL_MILLIS_MAX) {
        return Err("a canary step can last at most 24 hours");
    }

    let options = RolloutStart { strategy, steps, interval_ms, sticky, ..RolloutStart::default() };
    Ok(RolloutPlan { pause_after: manual.then_some(0), ..rollouts::plan(&options, true)? })
}

pub(super) fn describe(policies: Policies) -> ServicePolicies {
    ServicePolicies {
        schedule: policies.schedule.map(schedules::describe_policy),
        autoscale: policies.autoscaling.map(autoscaling::describe_policy),
        rate_limit: policies.rate_limit.map(|RateLimit { per_client, per_service }| {
            api::RateLimit { id: String::new(), per_client, per_service }
        }),
        rollout: policies.rollout.map(describe_rollout),
        pre_start_of: policies.pre_start_of,
        logs: policies.logs,
    }
}

fn describe_rollout(plan: RolloutPlan) -> RolloutPolicy {
    let policy = RolloutPolicy { manual: plan.pause_after.is_some(), ..RolloutPolicy::default() };
    match plan.strategy {
        Strategy::Rolling => policy,
        Strategy::BlueGreen => RolloutPolicy { strategy: RolloutStrategy::BlueGreen, ..policy },
        Strategy::Canary { steps, interval, is_sticky } => RolloutPolicy {
            strategy: RolloutStrategy::Canary,
            steps,
            interval_ms: Some(interval.as_millis()),
            sticky: is_sticky,
            ..policy
        },
    }
}
