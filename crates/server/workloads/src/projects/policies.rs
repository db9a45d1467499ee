//! Validates and describes the policies of a project's services.

use conduct_api as api;
use conduct_api::{RolloutPolicy, RolloutStart, RolloutStrategy, ServicePolicies};
use conduct_base::error::ApiError;
use conduct_model::runtime::Descriptor;
use conduct_model::{LogRetention, RateLimit, RolloutPlan, SpecId, Strategy, TimeSpan};
use conduct_node::{Policies, View};

use crate::automation::{autoscaling, schedules};
use crate::rollouts;

const INTERVAL_MILLIS_MAX: u64 = 24 * 3_600_000;

pub(super) fn parse(
    view: &View,
    spec_id: SpecId,
    request: &ServicePolicies,
) -> Result<Policies, ApiError> {
    let service = view.specs.get(&spec_id).and_then(|spec| spec.descriptor.as_deref());
    let service = service.ok_or_else(|| {
        ApiError::conflict(format_args!("this node cannot read the record of {}", spec_id.short()))
    })?;
    validate(request.clone(), service)
        .map_err(|reason| ApiError::malformed(format_args!("{}: {reason}", service.display_name())))
}

fn validate(request: ServicePolicies, service: &Descriptor) -> Result<Policies, String> {
    let ServicePolicies { schedule, autoscale, rate_limit, rollout, pre_start_of, logs } = request;
    if (schedule.is_some() || pre_start_of.is_some()) && !service.lifecycle.runs_once() {
        return Err("a cron job or pre_start step cannot have a restart policy".to_owned());
    }
    if pre_start_of.as_deref().is_some_and(|name| name.len() > service.name.len()) {
        return Err("a pre_start step must be named after its service".to_owned());
    }

    Ok(Policies {
        schedule: schedule.map(schedules::parse_policy).transpose()?,
        autoscaling: autoscale
            .map(|policy| autoscaling::parse_policy(&policy, service))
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
    let RolloutPolicy { strategy, steps, interval_ms, sticky, manual, max_p99_ms } = policy;
    if !service.lifecycle.can_overlap {
        return Err("canary and blue-green deployments run two versions side by side, but the \
                    service is exclusive or uses volumes or host ports\n\
                    remove x-conduct.rollout");
    }
    if interval_ms > Some(INTERVAL_MILLIS_MAX) {
        return Err("a canary step can last at most 24 hours");
    }

    let options = RolloutStart {
        strategy,
        steps,
        interval_ms,
        sticky,
        max_p99_ms,
        ..RolloutStart::default()
    };
    Ok(RolloutPlan { pause_after: manual.then_some(0), ..rollouts::plan(&options, true)? })
}

pub(super) fn describe(policies: Policies) -> ServicePolicies {
    ServicePolicies {
        schedule: policies.schedule.map(schedules::describe_policy),
        autoscale: policies.autoscaling.as_ref().map(autoscaling::describe_policy),
        rate_limit: policies.rate_limit.map(|RateLimit { per_client, per_service }| {
            api::RateLimit { per_client, per_service }
        }),
        rollout: policies.rollout.map(describe_rollout),
        pre_start_of: policies.pre_start_of,
        logs: policies.logs,
    }
}

fn describe_rollout(plan: RolloutPlan) -> RolloutPolicy {
    let policy = RolloutPolicy {
        manual: plan.pause_after.is_some(),
        max_p99_ms: plan.max_p99.map(TimeSpan::as_millis),
        ..RolloutPolicy::default()
    };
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
