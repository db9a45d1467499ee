// The cron jobs of a project, with their recent runs and logs.

import * as api from "../api.js";
import { clock, duration, name, plain, quoted, sentence } from "../format.js";
import { queryValue, setQueryValue } from "../router.js";
import { hasRole } from "../state.js";
import { Badge, Command, Empty, Failure, Icon, NeedsRole, Section, Time, html, table, useLoaded } from "../widgets.js";

const RELOAD_MS = 3000;
const LINES_MAX = 500;
/** How long before its due time a run may appear to start, because the clocks of nodes differ. */
const CLOCK_SKEW_MS = 60_000;

/** @type {Record<Api.JobRunState, import("../state.js").Status["tone"]>} */
const TONES = { active: "busy", succeeded: "good", failed: "bad", stopped: "idle", skipped: "warning", missed: "warning" };

/** @param {{project: Api.Project}} props */
export function CronJobs({ project }) {
  const { value, error } = useLoaded(api.schedules, "schedules", RELOAD_MS);
  const schedules = value?.filter(({ id }) => id.startsWith(`${project.name}/`));
  return html`<${Failure} text=${error} />
    ${schedules?.length === 0 && html`<${Empty}>The project has no cron jobs. To add one, set <code>x-conduct.schedule</code> on a service.<//>`}
    ${schedules?.map((schedule) => html`<${CronJob} key=${schedule.id} schedule=${schedule} />`)}`;
}

/** @param {{schedule: Api.Schedule}} props */
function CronJob({ schedule: { id, policy, nextAt, isPaused, runs } }) {
  const [project, service] = id.split("/");
  const next = isPaused ? "paused" : nextAt ? `next run in ${duration(Date.parse(nextAt) - Date.now())}` : "no further runs";
  const key = (/** @type {Api.JobRun} */ run) => `${service}.${run.number}`;
  const chosen = runs.find((run) => key(run) === queryValue("run"));
  const button = (/** @type {Api.JobRun} */ run) =>
    run.instance && hasRole("logs") && html`<button onClick=${() => setQueryValue("run", run === chosen ? "" : key(run))}>${run === chosen ? "Hide logs" : "Show logs"}</button>`;
  return html`<${Section} title=${name(service)} aside=${html`<span class="muted"><code>${name(policy.cron)}</code> ${name(policy.timeZone ?? "UTC")} · ${next}</span>`}>
    ${table(`Runs of ${name(service)}`, runs.toReversed(), "The job has not run yet.", [
      { title: "Run", cell: (run) => run.number },
      { title: "Due", cell: (run) => html`<${Time} time=${run.dueAt} />` },
      { title: "Result", cell: (run) => html`<${Badge} tone=${TONES[run.state]} label=${run.state} />` },
      { title: "Details", isMinor: true, cell: (run) => sentence(run.message) },
      { title: "Actions", isActions: true, cell: button },
    ])}
    ${hasRole("logs") ? chosen?.instance && html`<${RunLogs} project=${project} service=${service} run=${chosen} />` : html`<${NeedsRole} role="logs" task="Reading logs" />`}
  <//>`;
}

/** Shows the output of a run's last attempt. @param {{project: string, service: string, run: Api.JobRun}} props */
function RunLogs({ project, service, run }) {
  const since = new Date(Date.parse(run.dueAt) - CLOCK_SKEW_MS).toISOString();
  const filter = { service, since, instance: run.instance ?? "", tail: String(LINES_MAX) };
  const { value, error } = useLoaded(() => api.logHistory(project, filter), filter.instance, run.state === "active" ? RELOAD_MS : undefined);
  const warnings = [...(value?.missing ?? []), ...(value?.lines.length === LINES_MAX ? [`only the last ${LINES_MAX} lines are shown`] : [])];
  return html`<${Failure} text=${error} />
    ${warnings.map((text) => html`<p class="notice warning"><${Icon} tone="warning" /><span>${sentence(text)}</span></p>`)}
    <div class="card log" role="log" aria-live="off" aria-label="Output of run ${run.number}" tabindex="0">
      ${value?.lines.map((line) => html`<div><span class="muted">${clock(line.timestamp)} ${line.stream === "stderr" ? "err" : "out"}</span><span>${plain(line.message)}</span></div>`)}
      ${!error && !value?.lines.length && html`<p class="muted">${value ? "No output." : "Loading…"}</p>`}
    </div>
    <${Command} text="conduct logs ${quoted(service)} --project ${project} --since ${run.dueAt}" />`;
}
