// The bundle page. The project and service pages reuse its components.

import * as actions from "../actions.js";
import { ActionButton } from "../actions.js";
import * as api from "../api.js";
import { UsageCharts } from "../chart.js";
import { bytes, compare, cpus, list, name, plain, sentence, shortId, urlHost } from "../format.js";
import { bundleHref } from "../router.js";
import { bundleStatus, findBundle, groupBy, instanceStatus, hasRole, placedOf, readyOf, scaleOf, serviceOf, state } from "../state.js";
import { Badge, Facts, Failure, Heading, Icon, NeedsRole, NodeLink, NotFound, Release, Section, Time, html, lines, table, tabs, useLoaded } from "../widgets.js";
import { EventsOf } from "./events.js";
import { Logs } from "./logs.js";
import { RolloutNotice, rolloutTable } from "./rollouts.js";
import { TerminalLink } from "./terminal.js";
import { VolumesOf } from "./volumes.js";

/** @typedef {{bundle: Api.Bundle}} Props */

/** @type {{path: string, title: string, view: (props: Props) => import("preact").ComponentChildren}[]} */
const TABS = [
  { path: "", title: "Instances", view: Instances },
  { path: "logs", title: "Logs", view: ({ bundle }) => html`<${Logs} of="bundles/${bundle.bundleId}" command=${shortId(bundle.bundleId)} />` },
  { path: "events", title: "Events", view: ({ bundle }) => html`<${EventsOf} bundles=${[bundle]} />` },
  { path: "releases", title: "Releases", view: Releases },
  { path: "settings", title: "Settings", view: Settings },
];

/** @param {{id: string, tab?: string}} props */
export function BundleView({ id, tab = "" }) {
  const bundle = findBundle(id);
  if (!bundle) return html`<${NotFound} title="There is no bundle ${name(id)}" />`;
  const { bundleId, attributes } = bundle;
  if (serviceOf(bundle)) return location.replace(bundleHref(bundleId, tab));
  const rollout = state.rolloutOf.get(bundleId);
  const about = html`${name(attributes.tags.join(" "))} <code>${shortId(bundleId)}</code> in the system ${name(attributes.system)}`;
  const isStopped = scaleOf(bundle) === 0;
  const offered = rollout ? [] : isStopped ? [actions.scale, actions.unload] : [actions.scale, actions.restart, actions.stop];
  return html`<${Heading} title=${name(attributes.bundleName)} status=${bundleStatus(bundle)} about=${about}>
      ${offered.map((action) => html`<${ActionButton} action=${action(bundle)} />`)}
      ${!hasRole("deploy") && html`<${NeedsRole} role="deploy" task="Changing a bundle" />`}
    <//>
    ${rollout && html`<${RolloutNotice} rollout=${rollout} />`}
    ${tabs(TABS, tab, (path) => bundleHref(bundleId, path), { bundle })}`;
}

/** Explains why a bundle is missing instances, like `conduct why`. @param {Props} props */
export function Reasons({ bundle }) {
  const { value: diagnosis, error } = useLoaded(() => api.diagnose(bundle.bundleId), `${bundle.bundleId} ${scaleOf(bundle)} ${readyOf(bundle)}`, 2000);
  const rejections = diagnosis?.unplaceable ? [...groupBy(diagnosis.nodes, (node) => node.reason)] : [];
  const lines = [
    diagnosis?.overall ?? bundle.error,
    ...rejections.slice(0, 5).map(([reason, nodes]) => `${list(nodes.map((node) => node.host).sort(compare))}: ${reason}`),
    diagnosis?.archive,
    ...(diagnosis?.failingChecks ?? []),
    ...(diagnosis?.waits.filter((wait) => !diagnosis.overall?.includes(wait)) ?? []),
    bundle.lastFailure && !diagnosis?.overall?.includes(bundle.lastFailure.reason) && `last failure: ${bundle.lastFailure.reason}`,
    error,
  ];
  return html`<ul class="reasons">
    ${[...new Set(lines)].slice(0, 12).map((line) => line && html`<li>${sentence(line)}</li>`)}
    ${bundle.lastFailure && hasRole("logs") && html`<li><a href=${bundleHref(bundle.bundleId, "logs")}>View logs</a></li>`}
  </ul>`;
}

/** @type {import("../widgets.js").Column<import("../state.js").Placed>} */
const PORTS = {
  title: "Ports",
  isMinor: true,
  cell: ({ instance }) => name(Object.entries(instance.endpoints).map(([endpoint, ports]) => `${endpoint} ${ports.hostPort}`).join(", ")),
};

/** @type {(nodes: Api.NodeUsage[], instance: string) => string} */
function describeRequests(nodes, instance) {
  const sum = (/** @type {keyof Api.InstanceRequests} */ key) => nodes.reduce((total, node) => total + (node.requests[instance]?.[key] ?? 0), 0);
  const requests = sum("requests");
  return requests === 0 ? "none" : `${requests}, ${sum("errors")} failed, mean ${Math.ceil(sum("latencyMicros") / requests / 1000)} ms`;
}

/** @param {Props & {releases?: Api.Bundle[]}} props A service shows the instances of all its releases. */
export function Instances({ bundle, releases = [bundle] }) {
  const isMissing = !state.rolloutOf.has(bundle.bundleId) && readyOf(bundle) + bundle.completed < scaleOf(bundle);
  const [endpoints, isService] = [Object.entries(bundle.bundleConfig.endpoints), Boolean(serviceOf(bundle))];
  const published = endpoints.flatMap(([, endpoint]) => addresses(endpoint));
  const { value: usage = [] } = useLoaded(api.usage, bundle.bundleId, 5000);
  return html`${(isMissing || bundle.hasError) && html`<${Section} title="Why instances are missing"><div class="card"><${Reasons} bundle=${bundle} /></div><//>`}
    <${Section} title="Instances">
      ${table("Instances", releases.flatMap(placedOf), "No running instances.", [
        { title: "Instance", isMinor: true, cell: ({ instance }) => html`<code>${instance.instance.slice(0, 7)}</code>` },
        { title: "Node", cell: ({ instance }) => html`<${NodeLink} ...${instance} />` },
        { title: "State", cell: ({ instance }) => html`<${Badge} ...${instanceStatus(instance)} />` },
        { title: "Requests", isMinor: true, cell: ({ instance }) => describeRequests(usage, instance.instance) },
        ...(isService ? [] : [PORTS]),
        { title: "Started", isMinor: true, cell: ({ instance }) => html`<${Time} time=${instance.startTime} />` },
        { title: "Actions", isActions: true, cell: ({ instance }) => html`<${TerminalLink} instance=${instance} />` },
      ])}
    <//>
    ${isService && published.length > 0 &&
    html`<${Section} title="Addresses"><${Conflicts} bundle=${bundle} /><div class="card">${lines(published, "")}</div><//>`}
    ${!isService && endpoints.length > 0 &&
    html`<${Section} title="Endpoints">
      <${Conflicts} bundle=${bundle} />
      ${table("Endpoints", endpoints, "", [
        { title: "Name", cell: ([endpoint]) => name(endpoint) },
        { title: "External address", cell: ([, endpoint]) => lines(addresses(endpoint), "not published") },
        { title: "Service name", isMinor: true, cell: ([, endpoint]) => name(endpoint.serviceName ?? "none") },
        { title: "Protocol", isMinor: true, cell: ([, endpoint]) => name(endpoint.bindProtocol) },
      ])}
    <//>`}
    <${UsageCharts} of="specs/${bundle.bundleId}" />
    <${VolumesOf} bundles=${[bundle]} />`;
}

/** Paths, ports and certificates that the bundle requests but was not granted. @param {Props} props */
function Conflicts({ bundle }) {
  const { value: diagnosis } = useLoaded(() => api.diagnose(bundle.bundleId), bundle.bundleId, 5000);
  return [...(diagnosis?.conflicts ?? []), ...(diagnosis?.domains ?? [])].map((conflict) => html`<p class="notice warning"><${Icon} tone="warning" /><span>${sentence(conflict)}</span></p>`);
}

/** Returns an endpoint's addresses on the connected node's ingress. @param {Api.BundleEndpoint} endpoint */
export function addresses(endpoint) {
  const [port, nodeHost] = [state.cluster?.ingressPort, urlHost(state.nodes.get(state.cluster?.node ?? "")?.host ?? "")];
  return (endpoint.acls ?? []).flatMap(({ http, tcp, udp }) => [
    ...(http?.requests ?? []).map(({ host, method, path, pathBeg, pathRegex, options }) => {
      const secure = state.cluster?.ingressHttpsPort === 443 ? "" : `:${state.cluster?.ingressHttpsPort}`;
      const url = (options && "https" in options ? `https://${host}${secure}` : `http://${host ?? nodeHost}:${port}`) + (path ?? pathBeg);
      const isLink = port && !pathRegex && !host?.includes("*") && (method ?? "GET") === "GET";
      return isLink
        ? html`<a href=${url} target="_blank" rel="noreferrer">${plain(url)}</a>`
        : html`<code>${plain(`${method ?? ""} ${host ?? ""}${path ?? pathBeg ?? pathRegex}`.trim())}</code>`;
    }),
    ...(tcp?.requests ?? []).map((port) => html`<code>tcp ${nodeHost}:${port}</code>`),
    ...(udp?.requests ?? []).map((port) => html`<code>udp ${nodeHost}:${port}</code>`),
  ]);
}

/** @param {Props} props */
function Releases({ bundle }) {
  const service = bundle.attributes.bundleName;
  const releases = [...state.specs.values()].filter((release) => release.attributes.bundleName === service);
  releases.sort((a, b) => (b.loadedAt ?? "").localeCompare(a.loadedAt ?? ""));
  const rollouts = [...state.rollouts.values()].filter((rollout) => rollout.service === service);
  const worked = rollouts.filter((rollout) => rollout.state === "succeeded").flatMap((rollout) => [rollout.old, rollout.new]);
  const canRollBack = (/** @type {Api.Bundle} */ release) => release.isSpare && worked.includes(release.bundleId) && !state.rolloutOf.has(release.bundleId);
  return html`<${Section} title="Loaded releases">
      ${table("Releases", releases, "", [
        { title: "Release", cell: (release) => html`<${Release} id=${release.bundleId} />` },
        { title: "State", cell: (release) => html`<div class="row"><${Badge} ...${bundleStatus(release)} />
          ${canRollBack(release) && html`<${ActionButton} action=${actions.rollBack(release)} />`}</div>` },
        { title: "Loaded", isMinor: true, cell: (release) => html`<${Time} time=${release.loadedAt} />` },
      ])}
    <//>
    <${Section} title="Rollouts">${rolloutTable(rollouts)}<//>`;
}

/** @param {Props} props */
export function Settings({ bundle }) {
  const { bundleId, attributes, bundleScale } = bundle;
  const { value: variables, error } = useLoaded(() => api.environment(bundleId), bundleId);
  const hidden = html`<span class="muted">hidden</span>`;
  return html`<${Facts} items=${[
      ["CPU reserved per instance", cpus(attributes.nrOfCpus)],
      ["Memory reserved", bytes(attributes.memory)],
      ["Disk space", bytes(attributes.diskSpace)],
      ...(serviceOf(bundle) ? [] : [["Roles", name(attributes.roles.join(", ")) || "none"], ["Compatibility version", name(attributes.compatibilityVersion)]]),
      ["Restarts", bundleScale?.nrOfReschedules ?? 0],
    ]} />
    <${Section} title="Environment">
      <${Failure} text=${error} />
      ${variables &&
      table("Environment", variables, "No variables are set.", [
        { title: "Variable", cell: (variable) => html`<code>${name(variable.name)}</code>` },
        { title: "Value", cell: (variable) => (variable.secret ? `the secret ${name(variable.secret)}` : variable.value === null ? hidden : html`<code>${plain(variable.value)}</code>`) },
        { title: "Component", isMinor: true, cell: (variable) => name(variable.component ?? "all") },
      ])}
      ${hasRole("deploy")
        ? html`<p class="muted">Values of secrets, and values that look like credentials, are never shown.</p>`
        : html`<${NeedsRole} role="deploy" task="Reading the values" />`}
    <//>`;
}
