// The cluster: all nodes with their load and their instances, and which of them reach each other.

import * as api from "../api.js";
import { ago, bytes, compare, count, list, matches, name, plain, urlHost } from "../format.js";
import { bundleHref, queryValue } from "../router.js";
import { connect, currentBundles, instanceStatus, nodeStatus, silentNodes, sleep, state } from "../state.js";
import { useRef } from "../vendor/hooks.js";
import { Badge, Empty, Failure, Filter, Heading, Icon, Meter, NodeLink, Section, html, lines, table, useLoaded, usePage } from "../widgets.js";

const INSTANCES_SHOWN = 12;

/** @typedef {Map<string, {cpu?: number, memory: number, diskBytes: number, diskFreeBytes: number}>} Loads By the address of the node. CPU and memory are from 0 to 1. */

export function NodesView() {
  const [search, loads, silent] = [queryValue("search"), useLoads(), new Set(silentNodes())];
  const found = [...state.nodes.values()].filter((node) => matches(search, node.host, node.key.slice(0, 7), node.verdict, ...node.roles));
  const [near, far] = [found.filter((node) => !silent.has(node)), found.filter((node) => silent.has(node))];
  const own = state.nodes.get(state.cluster?.node ?? "")?.host;
  return html`<${Heading} title="Nodes" about=${count(state.nodes.size, "node")}><${Filter} label="Filter nodes" /><//>
    <${SplitNotice} />
    <${Quorum} />
    ${far.length > 0 &&
    html`<${Section} title="Not reachable from ${own}"><${Cards} nodes=${far} loads=${loads} /><//>
      <p class="cut">No messages cross this line</p>`}
    ${near.length > 0 && html`<${Section} title=${far.length > 0 ? `Reachable from ${own}` : "Members"}><${Cards} nodes=${near} loads=${loads} /><//>`}
    ${found.length === 0 && html`<${Empty}>No node matches the filter.<//>`}
    <${Losses} nodes=${near} />`;
}

/** What the loss of each of these nodes would cost. @param {{nodes: Api.NodeSummary[]}} props */
export function Losses({ nodes }) {
  const { value = [], error } = useLoaded(api.nodeLosses, "losses", 5000);
  const keys = new Set(nodes.map((node) => node.key));
  const [losses, more] = usePage(value.filter((loss) => keys.has(loss.node)).sort((one, other) => compare(one.host, other.host)), 30);
  if (losses.length === 0) return html`<${Failure} text=${error} />`;
  return html`<${Section} title="If a node is lost">
    ${table("If a node is lost", losses, "", [
      { title: "Node", cell: (loss) => loss.host },
      { title: "Quorum", cell: (loss) => html`<${Badge} tone=${loss.keepsQuorum ? "good" : "warning"} label=${loss.keepsQuorum ? "kept" : "lost"} />` },
      { title: "Services", cell: (loss) => lines([
        ...loss.stopped.map((service) => `${name(service)} stops`),
        ...loss.interrupted.map((service) => `${name(service)} is interrupted`),
      ], "none stops") },
      { title: "Data", cell: (loss) => lines(loss.volumes.map(({ id, snapshotAt, keptOn }) =>
        keptOn ? `${name(id)} goes on with its copy on ${keptOn}` : `${name(id)} loses ${snapshotAt ? `the writes since its snapshot, ${ago(snapshotAt)}` : "all its data"}`), "none is lost") },
    ])}
    ${more}
  <//>`;
}

export function Quorum() {
  const voters = [...state.nodes.values()].filter((node) => node.isVoter);
  const reached = voters.filter((node) => node.verdict === "reachable").map((node) => node.host);
  const quarantine = state.cluster?.quarantine;
  const tone = quarantine ? "bad" : reached.length < voters.length ? "warning" : "good";
  return html`<p class="notice ${tone}">
    <${Icon} tone=${tone} />
    ${quarantine
      ? html`<span><strong>No quorum here.</strong> ${plain(quarantine)}. What it shows of other nodes may be out of date.</span>`
      : html`<span><strong>Quorum: ${reached.length} of ${count(voters.length, "voter")}.</strong> ${list(reached, 7)}</span>`}
  </p>`;
}

/**
 * A node cannot tell a dead peer from a cut network. The browser can, if it reaches both sides.
 */
export function SplitNotice() {
  const originOf = (/** @type {string} */ host) => api.origins.find((origin) => new URL(origin).hostname === urlHost(host));
  const silent = silentNodes().filter((node) => node.verdict !== "restarting" && originOf(node.host)).map((node) => node.host);
  const probe = async () => {
    const answers = await Promise.allSettled(silent.map((host) => api.loginState(originOf(host))));
    return silent.filter((_, at) => answers[at].status === "fulfilled");
  };
  const { value: running = [] } = useLoaded(probe, silent.join(), 3000);
  if (running.length === 0) return null;
  const changeSide = () => {
    api.changeNode(originOf(running[0]));
    connect();
  };
  return html`<p class="notice bad">
    <${Icon} tone="bad" />
    <span><strong>The network is split.</strong> Your browser reaches ${list(running)}, but ${state.nodes.get(state.cluster?.node ?? "")?.host} does not.</span>
    <button onClick=${changeSide}>Look from ${running[0]}</button>
  </p>`;
}

/** @returns {Loads} */
function useLoads() {
  const last = useRef(/** @type {Api.NodeUsage[] | undefined} */ (undefined));
  const measure = async () => {
    // The use of the processors is the difference between two readings.
    const before = last.current ?? (await api.usage());
    if (!last.current) await sleep(300);
    const readings = (last.current = await api.usage());
    return new Map(readings.flatMap(({ host, machine, uptimeMs, cpus, diskBytes, diskFreeBytes }) => {
      if (!machine) return [];
      const earlier = before.find((reading) => reading.host === host);
      const cpu = earlier?.machine ? (machine.cpuMs - earlier.machine.cpuMs) / (uptimeMs - earlier.uptimeMs || 1) / cpus : undefined;
      return [[host, { cpu: cpu && Math.max(0, Math.min(cpu, 1)), memory: machine.memoryBytes / (machine.memoryLimitBytes ?? Infinity), diskBytes, diskFreeBytes }]];
    }));
  };
  return useLoaded(measure, "usage", 3000).value ?? new Map();
}

/** A Compose file calls the roles of a node its labels. */
export const rolesWord = () => (currentBundles().length > 0 ? "roles" : "labels");

/** @type {(node: Api.NodeSummary, word: string) => string} */
export const duties = ({ isCore, isVoter, roles }, word) =>
  `${isCore ? "core" : "agent"}${isVoter ? ", voter" : ""}${roles.length > 0 ? ` · ${word}: ${name(roles.join(", "))}` : ""}`;

/** @param {{nodes: Api.NodeSummary[], loads: Loads}} props */
function Cards({ nodes, loads }) {
  const [shown, more] = usePage(nodes, 30);
  const word = rolesWord();
  return html`<div class="grid">${shown.map((node) => html`<${Card} key=${node.key} node=${node} about=${duties(node, word)} load=${loads.get(node.host)} />`)}</div>${more}`;
}

/** @param {{node: Api.NodeSummary, about: string, load: ReturnType<Loads["get"]>}} props */
function Card({ node, about, load }) {
  const { capacity, free } = node;
  const instances = state.instances.get(node.key) ?? [];
  return html`<div class="card stack ${node.verdict === "reachable" ? "" : "away"}">
    <div>
      <div class="heading"><h3><${NodeLink} node=${node.key} host=${node.host} /></h3><${Badge} ...${nodeStatus(node)} /></div>
      <p class="muted">${about}</p>
    </div>
    <div>
      ${load && node.verdict === "reachable" && html`<${Meter} label="CPU" value=${load.cpu ?? 0} max=${1} text=${load.cpu === undefined ? "…" : undefined} />
        <${Meter} label="Memory" value=${load.memory} max=${1} />
        <${Meter} label="Disk" value=${load.diskBytes - load.diskFreeBytes} max=${load.diskBytes} text="${bytes(load.diskFreeBytes)} free" />`}
      ${node.runsInstances && html`<${Meter} label="Reserved" max=${1}
        value=${1 - Math.min(free.memory / (capacity.memory || 1), free.nrOfCpus / (capacity.nrOfCpus || 1))} />`}
    </div>
    <ul class="chips">
      ${instances.slice(0, INSTANCES_SHOWN).map(({ bundle, instance }) => {
        const { tone, label } = instanceStatus(instance);
        return html`<li><a href=${bundleHref(bundle.bundleId)} title=${label}>
          <${Icon} tone=${tone} />${name(bundle.attributes.bundleName)}<span class="unseen">, ${label}</span>
        </a></li>`;
      })}
      ${instances.length > INSTANCES_SHOWN && html`<li class="muted">and ${instances.length - INSTANCES_SHOWN} more</li>`}
      ${instances.length === 0 && html`<li class="muted">No instances</li>`}
    </ul>
  </div>`;
}
