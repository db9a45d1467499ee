// One bundle, with a tab for each subject. The pages of projects and services use its parts.

import * as actions from "../actions.js";
import { ActionButton } from "../actions.js";
import * as api from "../api.js";
import { UsageCharts } from "../chart.js";
import { bytes, compare, cpus, list, name, plain, sentence, shortId, urlHost } from "../format.js";
import { bundleHref } from "../router.js";
import { bundleStatus, findBundle, groupBy, instanceStatus, may, placedOf, readyOf, scaleOf, serviceOf, state } from "../state.js";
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
      ${!may("deploy") && html`<${NeedsRole} role="deploy" task="Changing a bundle" />`}
    <//>
    ${rollout && html`<${RolloutNotice} rollout=${rollout} />`}
    ${tabs(TABS, tab, (path) => bundleHref(bundleId, path), { bundle })}`;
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

/** @type {import("../widgets.js").Column<import("../state.js").Placed>} */
const PORTS = {
  title: "Ports",
  isMinor: true,
  cell: ({ instance }) => name(Object.entries(instance.endpoints).map(([it, ports]) => `${it} ${ports.hostPort}`).join(", ")),
};

/** @param {Props & {releases?: Api.Bundle[]}} props A service shows the instances of all its releases. */
export function Instances({ bundle, releases = [bundle] }) {
  const isMissing = !state.rolloutOf.has(bundle.bundleId) && readyOf(bundle) + bundle.completed < scaleOf(bundle);
  const [endpoints, isService] = [Object.entries(bundle.bundleConfig.endpoints), Boolean(serviceOf(bundle))];
  const published = endpoints.flatMap(([, endpoint]) => addresses(endpoint));
  return html`${(isMissing || bundle.hasError) && html`<${Section} title="Why it waits"><div class="card"><${Reasons} bundle=${bundle} /></div><//>`}
    <${Section} title="Instances">
      ${table("Instances", releases.flatMap(placedOf), "No instance runs.", [
        { title: "Instance", isMinor: true, cell: ({ instance }) => html`<code>${instance.instance.slice(0, 7)}</code>` },
        { title: "Node", cell: ({ instance }) => html`<${NodeLink} ...${instance} />` },
        { title: "State", cell: ({ instance }) => html`<${Badge} ...${instanceStatus(instance)} />` },
        ...(isService ? [] : [PORTS]),
        { title: "Started", isMinor: true, cell: ({ instance }) => html`<${Time} time=${instance.startTime} />` },
        { title: "Actions", isActions: true, cell: ({ instance }) => html`<${TerminalLink} instance=${instance} />` },
      ])}
    <//>
    ${isService && published.length > 0 &&
    html`<${Section} title="Addresses"><${Clashes} bundle=${bundle} /><div class="card">${lines(published, "")}</div><//>`}
    ${!isService && endpoints.length > 0 &&
    html`<${Section} title="Endpoints">
      <${Clashes} bundle=${bundle} />
      ${table("Endpoints", endpoints, "", [
        { title: "Name", cell: ([it]) => name(it) },
        { title: "From outside", cell: ([, endpoint]) => lines(addresses(endpoint), "not published") },
        { title: "Service name", isMinor: true, cell: ([, endpoint]) => name(endpoint.serviceName ?? "none") },
        { title: "Protocol", isMinor: true, cell: ([, endpoint]) => name(endpoint.bindProtocol) },
      ])}
    <//>`}
    <${UsageCharts} of="bundles/${bundle.bundleId}" />
    <${VolumesOf} bundles=${[bundle]} />`;
}

/** Paths, ports and certificates that the bundle asks for, and does not get. @param {Props} props */
function Clashes({ bundle }) {
  const { value: why } = useLoaded(() => api.why(bundle.bundleId), bundle.bundleId, 5000);
  return [...(why?.clashes ?? []), ...(why?.domains ?? [])].map((clash) => html`<p class="notice warning"><${Icon} tone="warning" /><span>${sentence(clash)}</span></p>`);
}

/** Where the ingress of the answering node offers an endpoint. @param {Api.BundleEndpoint} endpoint */
export function addresses(endpoint) {
  const [port, own] = [state.cluster?.ingressPort, urlHost(state.nodes.get(state.cluster?.node ?? "")?.host ?? "")];
  return (endpoint.acls ?? []).flatMap(({ http, tcp, udp }) => [
    ...(http?.requests ?? []).map(({ host, method, path, pathBeg, pathRegex, options }) => {
      const secure = state.cluster?.ingressHttpsPort === 443 ? "" : `:${state.cluster?.ingressHttpsPort}`;
      const url = (options && "https" in options ? `https://${host}${secure}` : `http://${host ?? own}:${port}`) + (path ?? pathBeg);
      const isLink = port && !pathRegex && !host?.includes("*") && (method ?? "GET") === "GET";
      return isLink
        ? html`<a href=${url} target="_blank" rel="noreferrer">${plain(url)}</a>`
        : html`<code>${plain(`${method ?? ""} ${host ?? ""}${path ?? pathBeg ?? pathRegex}`.trim())}</code>`;
    }),
    ...(tcp?.requests ?? []).map((port) => html`<code>tcp ${own}:${port}</code>`),
    ...(udp?.requests ?? []).map((port) => html`<code>udp ${own}:${port}</code>`),
  ]);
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
export function Settings({ bundle }) {
  const { bundleId, attributes, bundleScale } = bundle;
  const { value: variables, error } = useLoaded(() => api.environment(bundleId), bundleId);
  const hidden = html`<span class="muted">hidden</span>`;
  return html`<${Facts} items=${[
      ["CPU reserved for each instance", cpus(attributes.nrOfCpus)],
      ["Memory reserved", bytes(attributes.memory)],
      ["Disk space", bytes(attributes.diskSpace)],
      ...(serviceOf(bundle) ? [] : [["Roles", name(attributes.roles.join(", ")) || "none"], ["Compatibility version", name(attributes.compatibilityVersion)]]),
      ["Restarts", bundleScale?.nrOfReschedules ?? 0],
    ]} />
    <${Section} title="Environment">
      <${Failure} text=${error} />
      ${variables &&
      table("Environment", variables, "No variables are set.", [
        { title: "Variable", cell: (it) => html`<code>${name(it.name)}</code>` },
        { title: "Value", cell: (it) => (it.secret ? `the secret ${name(it.secret)}` : it.value === null ? hidden : html`<code>${plain(it.value)}</code>`) },
        { title: "Component", isMinor: true, cell: (it) => name(it.component ?? "all") },
      ])}
      ${may("deploy")
        ? html`<p class="muted">Values of secrets, and values that look like credentials, are never shown.</p>`
        : html`<${NeedsRole} role="deploy" task="Reading the values" />`}
    <//>`;
}
