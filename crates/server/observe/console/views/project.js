// The project and service pages.

import { ActionButton, rollBackProject, rollBackWithData, serviceActions } from "../actions.js";
import { UsageCharts } from "../chart.js";
import { duration, name, plain, quoted, sentence } from "../format.js";
import { bundleHref, projectHref, queryValue, serviceHref } from "../router.js";
import { allServices, instancesOf, isProblem, hasRole, projectStatus, releaseStatus, releasesOf, serviceStatus, state } from "../state.js";
import { Badge, Choice, Heading, Icon, NeedsRole, NotFound, Time, html, table, tabs } from "../widgets.js";
import { Instances, Reasons, Settings, addresses } from "./bundle.js";
import { CronJobs } from "./cron.js";
import { EventsOf } from "./events.js";
import { Logs } from "./logs.js";
import { RolloutNotice } from "./rollouts.js";
import { TerminalLink } from "./terminal.js";
import { VolumesOf } from "./volumes.js";

/** @typedef {{project: Api.Project}} Props */
/** @typedef {Props & {service: Api.ProjectService, bundle: Api.Bundle}} ServiceProps */
/** @template Props @typedef {{path: string, title: string, view: (props: Props) => import("preact").ComponentChildren}[]} Tabs */

/** Returns the running or most recent bundle of each service. @param {Api.Project} project */
const bundlesOf = (project) => project.services.flatMap((service) => state.specs.get(service.specId) ?? []);

/** Returns a service's external addresses. @param {Api.ProjectService} service */
export const addressesOf = (service) => Object.values(state.specs.get(service.specId)?.bundleConfig.endpoints ?? {}).flatMap(addresses);

/** Shows the parent and the expiry of a preview. @param {Props} props */
export function PreviewNote({ project: { preview } }) {
  if (!preview) return null;
  const parent = state.projects.has(preview.parent) ? html`<a href=${projectHref(preview.parent)}>${name(preview.parent)}</a>` : name(preview.parent);
  const time = new Date(preview.expiresAt).toLocaleString("en", { dateStyle: "medium", timeStyle: "short" });
  return html`Preview of ${parent}, ${preview.isRemoving ? "being removed" : html`expires <time class="nowrap" datetime=${preview.expiresAt}>${time}</time>`}`;
}

/** @type {Tabs<Props>} */
const PROJECT_TABS = [
  { path: "", title: "Services", view: Services },
  { path: "logs", title: "Logs", view: MergedLogs },
  { path: "cron", title: "Cron jobs", view: CronJobs },
  { path: "releases", title: "Releases", view: Releases },
  { path: "events", title: "Events", view: Events },
];

/** @param {{id: string, tab?: string}} props */
export function ProjectView({ id, tab = "" }) {
  const project = state.projects.get(id);
  const last = project?.releases.at(-1);
  if (!project || !last) return html`<${NotFound} title="There is no project ${name(id)}" />`;
  const about = html`${project.preview && html`<${PreviewNote} project=${project} /> · `}Release ${last.number} ${last.endedAt ? releaseStatus(last).label : "started"} <${Time} time=${last.endedAt ?? last.startedAt} /> · by ${name(last.by)}`;
  return html`<${Heading} title=${name(project.name)} status=${projectStatus(project)} about=${about}>
      <ul class="addresses" aria-label="Addresses">
        ${project.services.flatMap((service) => addressesOf(service).map((address) => html`<li><span class="muted">${name(service.name)}</span>${address}</li>`))}
      </ul>
    <//>
    <div role="status">${(!last.endedAt || (last.failure && tab === "")) && html`<${Progress} release=${last} />`}</div>
    ${tabs(PROJECT_TABS, tab, (path) => projectHref(project.name, path), { project })}`;
}

/** @type {Record<Api.ServiceProgress, import("../state.js").Status["tone"]>} */
const PROGRESS_TONES = { paused: "warning", waiting: "idle", starting: "busy", replacing: "busy", done: "good" };

/** Shows the progress of an unfinished or failed release. @param {{release: Api.ProjectRelease}} props */
function Progress({ release }) {
  const { tone } = releaseStatus(release);
  const steps = release.services.flatMap(({ name, progress, message }) => (progress ? [{ name, progress, message }] : []));
  return html`<div class="stack">
    <p class="notice ${tone}"><${Icon} tone=${tone} /><span><strong>Release ${release.number}. </strong><${Outcome} release=${release} /></span></p>
    ${steps.length > 0 &&
    html`<ol class="steps">
      ${steps.map((step) => html`<li aria-current=${PROGRESS_TONES[step.progress] === "busy" ? "step" : undefined}>
        <${Icon} tone=${PROGRESS_TONES[step.progress]} />${name(step.name)}: ${plain(step.message ?? step.progress)}
      </li>`)}
    </ol>`}
  </div>`;
}

/** @param {{release: Api.ProjectRelease}} props */
function Outcome({ release: { message, failure, failedSpecId } }) {
  const hasOutput = failedSpecId && hasRole("logs") && allServices().some(({ id }) => id === state.specs.get(failedSpecId)?.attributes.bundleName);
  return html`${sentence(message)}${failure && !message.includes(failure) && `\n${sentence(failure)}`}
    ${hasOutput && html`${"\n"}<a href=${bundleHref(failedSpecId, "logs")}>View logs</a>`}`;
}

/** @type {(project: Api.Project, service: Api.ProjectService) => unknown} */
const buttons = (project, service) => serviceActions(project, service).map((action) => html`<${ActionButton} key=${action.label} action=${action} />`);

/** @param {Props} props */
function Services({ project }) {
  const bundles = bundlesOf(project);
  const hasRoutes = bundles.some(({ bundleConfig }) => Object.values(bundleConfig.endpoints).some(({ acls }) => acls?.some(({ http }) => http)));
  const image = (/** @type {Api.ProjectService} */ service) => html`<code>${plain(service.image ?? "")}</code>`;
  const status = (/** @type {Api.ProjectService} */ service) => {
    const [status, bundle] = [serviceStatus(service), state.specs.get(service.specId)];
    return html`<${Badge} ...${status} />${isProblem(status) && bundle && html`<${Reasons} bundle=${bundle} />`}`;
  };
  const actions = (/** @type {Api.ProjectService} */ service) => {
    const ready = instancesOf(project, service.name).find(({ instance }) => instance.isActive);
    return html`<div class="row end">${ready && html`<${TerminalLink} instance=${ready.instance} />`}${buttons(project, service)}</div>`;
  };
  return html`${table("Services", project.services, "The project has no services.", [
      { title: "Service", cell: (service) => html`<a href=${serviceHref(project.name, service.name)}>${name(service.name)}</a><div class="narrow muted">${image(service)}</div>` },
      { title: "Image", isMinor: true, cell: image },
      { title: "State", cell: status },
      { title: "Actions", isActions: true, isMinor: true, cell: actions },
    ])}
    ${!hasRole("deploy") && html`<${NeedsRole} role="deploy" task="Changing a service" />`}
    <${UsageCharts} of="projects/${project.name}" hasRoutes=${hasRoutes} />
    ${!hasRoutes && html`<p class="muted">Requests and errors are counted for the HTTP routes of <code>x-conduct.routes</code>. This project has none.</p>`}
    <${VolumesOf} bundles=${bundles} />`;
}

/** @type {(project: Api.Project, service: string, filter?: unknown) => import("preact").ComponentChildren} */
const logs = (project, service, filter) =>
  html`<${Logs} of="projects/${project.name}" service=${service} command="${service && `${quoted(service)} `}--project ${project.name}">${filter}<//>`;

/** @param {Props} props */
function MergedLogs({ project }) {
  const options = { "": "All services", ...Object.fromEntries(project.services.map((service) => [service.name, name(service.name)])) };
  return logs(project, queryValue("service"), html`<${Choice} label="Service" field="service" options=${options} />`);
}

/** Project events, including those of the latest release, which may have failed. @param {Props} props */
function Events({ project }) {
  const last = project.releases.at(-1)?.services.flatMap((service) => state.specs.get(service.specId) ?? []) ?? [];
  return html`<${EventsOf} bundles=${[...new Set([...bundlesOf(project), ...last])]} />`;
}

/** @param {Props} props */
function Releases({ project }) {
  const current = project.releases.findLast((release) => !["rollingBack", "rolledBack"].includes(release.state));
  return html`<ol class="card entries">
    ${project.releases.toReversed().map((release) => {
      const { number, by, commit, commitUrl, startedAt, endedAt, rollbackTo } = release;
      const hash = commit && html`<code>${name(commit)}</code>`;
      const took = endedAt && ` · took ${duration(Date.parse(endedAt) - Date.parse(startedAt))}`;
      return html`<li key=${release.id} class="stack">
        <div class="heading">
          <div>
            <div class="row"><h2>Release ${number}${rollbackTo && `, rollback to ${rollbackTo}`}</h2><${Badge} ...${releaseStatus(release)} />${release.monitoring === "running" && html`<${Badge} tone="idle" label="monitoring" />`}</div>
            <p class="muted"><${Time} time=${startedAt} /> by ${name(by)}${took}${commit && html` · commit ${commitUrl ? html`<a href=${commitUrl} rel="noreferrer">${hash}</a>` : hash}`}</p>
          </div>
          <div class="row">
            ${release.snapshot && html`<${ActionButton} action=${rollBackWithData(project, release.snapshot)} />`}
            ${release === current
              ? html`<span class="muted">Current</span>`
              : release.state === "succeeded" && release.kind !== "down" && html`<${ActionButton} action=${rollBackProject(project, release)} />`}
          </div>
        </div>
        ${release.failure && html`<p class="notice bad"><${Icon} tone="bad" /><span><${Outcome} release=${release} /></span></p>`}
        <${Changes} changes=${changesOf(release)} />
      </li>`;
    })}
  </ol>`;
}

/** @typedef {{action: string, kind: string, name: string, details: string[]}} Change */

/** @type {(release: Api.ProjectRelease) => Change[]} */
const changesOf = ({ services, removed, secrets }) => [
  ...services.filter(({ action }) => action !== "keep").map(({ action, name, image, replicas, changes }) => {
    // A rollback lists no changes.
    const result = [...(image && action !== "scale" ? [`image: ${image}`] : []), `replicas: ${replicas}`];
    const details = action === "create" || changes.length === 0 ? result : changes;
    return { action, kind: "service", name, details };
  }),
  ...services.filter(({ isRestarted }) => isRestarted).map(({ name }) => ({ action: "restart", kind: "service", name, details: [] })),
  ...removed.map((name) => ({ action: "remove", kind: "service", name, details: [] })),
  ...secrets.map((name) => ({ action: "set", kind: "secret", name, details: [] })),
];

/** Lists a release's changes, like `conduct diff`. @param {{changes: Change[]}} props */
const Changes = ({ changes }) =>
  html`<ul class="changes">
    ${changes.map((change) => html`<li>
      <span>${sentence(change.action)} ${change.kind} <strong>${name(change.name)}</strong></span>
      <ul>
        ${change.details.map((detail) => html`<li><code>${plain(detail)}</code></li>`)}
      </ul>
    </li>`)}
    ${changes.length === 0 && html`<li class="muted">Nothing has changed.</li>`}
  </ul>`;

/** @type {Tabs<ServiceProps>} */
const SERVICE_TABS = [
  { path: "", title: "Instances", view: ({ project, service, bundle }) => html`<${Instances} bundle=${bundle} releases=${releasesOf(project, service.name)} />` },
  { path: "logs", title: "Logs", view: ({ project, service }) => logs(project, service.name) },
  { path: "events", title: "Events", view: ({ project, service }) => html`<${EventsOf} bundles=${releasesOf(project, service.name)} />` },
  { path: "settings", title: "Settings", view: Settings },
];

/** @param {{id: string, tab?: string}} props */
export function ServiceView({ id, tab = "" }) {
  const found = allServices().find((entry) => entry.id === id);
  const bundle = found && state.specs.get(found.service.specId);
  if (!bundle) return html`<${NotFound} title="There is no service ${name(id)}" />`;
  const [{ project, service }, rollout] = [found, state.rolloutOf.get(bundle.bundleId)];
  const about = html`<code>${plain(service.image ?? "")}</code> in the project <a href=${projectHref(project.name)}>${name(project.name)}</a>`;
  return html`<${Heading} title=${name(service.name)} status=${serviceStatus(service)} about=${about}>
      ${buttons(project, service)}
      ${!hasRole("deploy") && html`<${NeedsRole} role="deploy" task="Changing a service" />`}
    <//>
    ${rollout && html`<${RolloutNotice} rollout=${rollout} />`}
    ${tabs(SERVICE_TABS, tab, (path) => serviceHref(project.name, service.name, path), { project, service, bundle })}`;
}
