// One release of a service, with a tab for each subject.

import * as actions from "../actions.js";
import { ActionButton } from "../actions.js";
import * as api from "../api.js";
import { UsageCharts } from "../chart.js";
import { bytes, compare, cpus, list, name, plain, sentence, shortId, urlHost } from "../format.js";
import { bundleHref, rolloutHref } from "../router.js";
import { bundleStatus, findBundle, groupBy, instanceStatus, may, mergeEvents, readyOf, scaleOf, state, volumeStatus } from "../state.js";
import { Badge, Facts, Failure, Heading, Icon, NeedsRole, NodeLink, NotFound, Release, Section, Time, html, table, useLoaded } from "../widgets.js";
import { eventTable, withoutDetails } from "./events.js";
import { Logs } from "./logs.js";
import { rolloutTable } from "./rollouts.js";

/** @typedef {{bundle: Api.Bundle}} Props */

const TABS = [
  { path: "", title: "Instances", view: Instances },
  { path: "logs", title: "Logs", view: Logs },
  { path: "events", title: "Events", view: Events },
  { path: "releases", title: "Releases", view: Releases },
  { path: "settings", title: "Settings", view: Settings },
];

/** @param {{id: string, tab?: string}} props */
export function BundleView({ id, tab = "" }) {
  const bundle = findBundle(id);
  if (!bundle) return html`<${NotFound} title="There is no bundle ${name(id)}" />`;
  const { bundleId, attributes } = bundle;
  const [rollout, shown] = [state.rolloutOf.get(bundleId), TABS.find(({ path }) => path === tab) ?? TABS[0]];
  const about = html`${name(attributes.tags.join(" "))} <code>${shortId(bundleId)}</code> in the system ${name(attributes.system)}`;
  const isStopped = scaleOf(bundle) === 0;
  const offered = rollout ? [] : isStopped ? [actions.scale, actions.unload] : [actions.scale, actions.restart, actions.stop];
  return html`<${Heading} title=${name(attributes.bundleName)} status=${bundleStatus(bundle)} about=${about}>
      ${offered.map((action) => html`<${ActionButton} action=${action(bundle)} />`)}
      ${!may("deploy") && html`<${NeedsRole} role="deploy" task="Changing a bundle" />`}
    <//>
    ${rollout && html`<p class="notice busy"><${Icon} tone="busy" /><span><a href=${rolloutHref(rollout.id)}>A rollout runs</a>: ${plain(rollout.message)}</span></p>`}
    <nav class="tabs" aria-label="Parts of the bundle">
      ${TABS.map((it) => html`<a href=${bundleHref(bundleId, it.path)} aria-current=${it === shown ? "page" : undefined}>${it.title}</a>`)}
    </nav>
    <${shown.view} key=${bundleId + shown.path} bundle=${bundle} />`;
}

/** Why a bundle misses instances, as `conduct why` says it. @param {Props} props */
export function Reasons({ bundle }) {
  const { value: why, error } = useLoaded(() => api.why(bundle.bundleId), `${bundle.bundleId} ${scaleOf(bundle)} ${readyOf(bundle)}`, 2000);
  const rejections = why?.unplaceable ? [...groupBy(why.nodes, (node) => node.reason)] : [];
  const lines = [
    why?.overall ?? bundle.error,
    ...rejections.slice(0, 5).map(([reason, nodes]) => `${list(nodes.map((node) => node.host).sort(compare))}: ${reason}`),
    why?.archive,
    ...(why?.failingChecks ?? []),
    ...(why?.waits.filter((wait) => !why.overall?.includes(wait)) ?? []),
    bundle.lastFailure && !why?.overall?.includes(bundle.lastFailure.reason) && `last failure: ${bundle.lastFailure.reason}`,
    error,
  ];
  return html`<ul class="reasons">
    ${[...new Set(lines)].slice(0, 12).map((line) => line && html`<li>${sentence(line)}</li>`)}
    ${bundle.lastFailure && may("logs") && html`<li><a href=${bundleHref(bundle.bundleId, "logs")}>Read its output</a></li>`}
  </ul>`;
}

/** @param {Props} props */
function Instances({ bundle }) {
  const isMissing = !state.rolloutOf.has(bundle.bundleId) && readyOf(bundle) + bundle.completed < scaleOf(bundle);
  const volumes = [...state.volumes.values()].filter(({ users }) => users.some((user) => user.bundleId === bundle.bundleId));
  const endpoints = Object.entries(bundle.bundleConfig.endpoints);
  return html`${(isMissing || bundle.hasError) && html`<${Section} title="Why it waits"><div class="card"><${Reasons} bundle=${bundle} /></div><//>`}
    <${Section} title="Instances">
      ${table("Instances", bundle.bundleExecutions, "No instance runs.", [
        { title: "Instance", isMinor: true, cell: ({ instance }) => html`<code>${instance.slice(0, 7)}</code>` },
        { title: "Node", cell: (instance) => html`<${NodeLink} ...${instance} />` },
        { title: "State", cell: (instance) => html`<${Badge} ...${instanceStatus(instance)} />` },
        { title: "Ports", isMinor: true, cell: (instance) => name(Object.entries(instance.endpoints).map(([it, ports]) => `${it} ${ports.hostPort}`).join(", ")) },
        { title: "Started", cell: (instance) => html`<${Time} time=${instance.startTime} />` },
      ])}
    <//>
    ${endpoints.length > 0 &&
    html`<${Section} title="Endpoints">
      <${Clashes} bundle=${bundle} />
      ${table("Endpoints", endpoints, "", [
        { title: "Name", cell: ([it]) => name(it) },
        { title: "From outside", cell: ([, endpoint]) => html`<${Addresses} endpoint=${endpoint} />` },
        { title: "Service name", isMinor: true, cell: ([, endpoint]) => name(endpoint.serviceName ?? "none") },
        { title: "Protocol", isMinor: true, cell: ([, endpoint]) => name(endpoint.bindProtocol) },
      ])}
    <//>`}
    <${UsageCharts} of="bundles" id=${bundle.bundleId} />
    ${volumes.length > 0 && html`<${Section} title="Volumes">${volumeTable(volumes)}<//>`}`;
}

/** Paths and ports that the bundle asks for, and does not get. @param {Props} props */
function Clashes({ bundle }) {
  const { value: why } = useLoaded(() => api.why(bundle.bundleId), bundle.bundleId, 5000);
  return why?.clashes?.map((clash) => html`<p class="notice warning"><${Icon} tone="warning" /><span>${sentence(clash)}</span></p>`);
}

/** Where the ingress of the answering node offers an endpoint. @param {{endpoint: Api.BundleEndpoint}} props */
function Addresses({ endpoint }) {
  const [port, own] = [state.cluster?.ingressPort, urlHost(state.nodes.get(state.cluster?.node ?? "")?.host ?? "")];
  const addresses = (endpoint.acls ?? []).flatMap(({ http, tcp, udp }) => [
    ...(http?.requests ?? []).map(({ host, method, path, pathBeg, pathRegex }) => {
      const url = `http://${host ?? own}:${port}${path ?? pathBeg}`;
      const isLink = port && !pathRegex && !host?.includes("*") && (method ?? "GET") === "GET";
      return isLink
        ? html`<a href=${url} target="_blank" rel="noreferrer">${plain(url)}</a>`
        : html`<code>${plain(`${method ?? ""} ${host ?? ""}${path ?? pathBeg ?? pathRegex}`.trim())}</code>`;
    }),
    ...(tcp?.requests ?? []).map((port) => html`<code>tcp ${own}:${port}</code>`),
    ...(udp?.requests ?? []).map((port) => html`<code>udp ${own}:${port}</code>`),
  ]);
  return addresses.length > 0 ? addresses.map((address) => html`<div>${address}</div>`) : "not published";
}

/** @param {Api.Volume[]} volumes */
export const volumeTable = (volumes) =>
  table("Volumes", volumes, "", [
    { title: "Volume", cell: (volume) => name(volume.id) },
    { title: "State", cell: (volume) => html`<${Badge} ...${volumeStatus(volume)} />` },
    { title: "Node", cell: ({ copy }) => (copy ? html`<${NodeLink} ...${copy} />` : "none") },
    { title: "Size", isMinor: true, cell: ({ sizeBytes }) => (sizeBytes ? bytes(sizeBytes) : "no limit") },
  ]);

/** @param {Props} props */
function Events({ bundle: { bundleId } }) {
  const { value = [], error } = useLoaded(() => api.events(bundleId), bundleId);
  const events = mergeEvents(state.events.filter((event) => event.bundleId === bundleId), value);
  return html`<${Failure} text=${error} />${eventTable(withoutDetails(events))}`;
}

/** @param {Props} props */
function Releases({ bundle }) {
  const service = bundle.attributes.bundleName;
  const releases = [...state.bundles.values()].filter((it) => it.attributes.bundleName === service);
  releases.sort((a, b) => (b.loadedAt ?? "").localeCompare(a.loadedAt ?? ""));
  const rollouts = [...state.rollouts.values()].filter((it) => it.service === service);
  const worked = rollouts.filter((it) => it.state === "succeeded").flatMap((it) => [it.old, it.new]);
  const canRollBack = (/** @type {Api.Bundle} */ it) => it.isSpare && worked.includes(it.bundleId) && !state.rolloutOf.has(it.bundleId);
  return html`<${Section} title="Loaded releases">
      ${table("Releases", releases, "", [
        { title: "Release", cell: (it) => html`<${Release} id=${it.bundleId} />` },
        { title: "State", cell: (it) => html`<div class="row"><${Badge} ...${bundleStatus(it)} />
          ${canRollBack(it) && html`<${ActionButton} action=${actions.rollBack(it)} />`}</div>` },
        { title: "Loaded", isMinor: true, cell: (it) => html`<${Time} time=${it.loadedAt} />` },
      ])}
    <//>
    <${Section} title="Rollouts">${rolloutTable(rollouts)}<//>`;
}

/** @param {Props} props */
function Settings({ bundle: { bundleId, attributes, bundleScale } }) {
  const { value: variables, error } = useLoaded(() => api.environment(bundleId), bundleId);
  const hidden = html`<span class="muted">hidden</span>`;
  return html`<${Facts} items=${[
      ["CPU for each instance", cpus(attributes.nrOfCpus)],
      ["Memory", bytes(attributes.memory)],
      ["Disk space", bytes(attributes.diskSpace)],
      ["Roles", name(attributes.roles.join(", ")) || "none"],
      ["Compatibility version", name(attributes.compatibilityVersion)],
      ["Restarts", bundleScale?.nrOfReschedules ?? 0],
    ]} />
    <${Section} title="Environment">
      <${Failure} text=${error} />
      ${variables &&
      table("Environment", variables, "The bundle sets no variables.", [
        { title: "Variable", cell: (it) => html`<code>${name(it.name)}</code>` },
        { title: "Value", cell: (it) => (it.secret ? `the secret ${name(it.secret)}` : it.value === null ? hidden : html`<code>${plain(it.value)}</code>`) },
        { title: "Component", isMinor: true, cell: (it) => name(it.component ?? "all") },
      ])}
      ${may("deploy")
        ? html`<p class="muted">Values of secrets, and values that look like credentials, are never shown.</p>`
        : html`<${NeedsRole} role="deploy" task="Reading the values" />`}
    <//>`;
}
