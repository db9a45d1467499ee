// The nodes page: load, instances and reachability of each node.

import * as api from "../api.js";
import { ago, bytes, compare, count, list, matches, name, plain, urlHost } from "../format.js";
import { bundleHref, queryValue } from "../router.js";
import { connect, currentBundles, displayName, instanceStatus, nodeStatus, sleep, state, unreachableNodes } from "../state.js";
import { useRef } from "../vendor/hooks.js";
import { Badge, Empty, Failure, Filter, Heading, Icon, Meter, NodeLink, Section, html, lines, table, useLoaded, usePage } from "../widgets.js";

const INSTANCES_SHOWN = 12;

/** @typedef {Map<string, {cpu?: number, memory: number, diskBytes: number, diskFreeBytes: number}>} Loads Load by node address. CPU and memory range from 0 to 1. */

export function NodesView() {
  const [search, loads, unresponsive] = [queryValue("search"), useLoads(), new Set(unreachableNodes())];
  const found = [...state.nodes.values()].filter((node) => matches(search, node.host, node.key.slice(0, 7), node.verdict, ...node.roles));
  const [reachable, unreachable] = [found.filter((node) => !unresponsive.has(node)), found.filter((node) => unresponsive.has(node))];
  const connectedHost = state.nodes.get(state.cluster?.node ?? "")?.host;
  return html`<${Heading} title="Nodes" about=${count(state.nodes.size, "node")}><${Filter} label="Filter nodes" /><//>
    <${PartitionNotice} />
    <${Quorum} />
    ${unreachable.length > 0 &&
    html`<${Section} title="Not reachable from ${connectedHost}"><${Cards} nodes=${unreachable} loads=${loads} /><//>
      <p class="partition">No messages cross this line</p>`}
    ${reachable.length > 0 && html`<${Section} title=${unreachable.length > 0 ? `Reachable from ${connectedHost}` : "Members"}><${Cards} nodes=${reachable} loads=${loads} /><//>`}
    ${found.length === 0 && html`<${Empty}>No node matches the filter.<//>`}
    <${Losses} nodes=${reachable} />`;
}

/** Shows the impact of losing each node. @param {{nodes: Api.NodeSummary[]}} props */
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
        ...loss.impaired.map((service) => `${name(service)} loses a dependency`),
      ], "unaffected") },
      { title: "Data", cell: (loss) => lines(loss.volumes.map(({ id, snapshotAt, storedOn }) =>
        storedOn ? `${name(id)} ${loss.keepsQuorum ? `fails over to its replica on ${storedOn}` : `keeps its data on ${storedOn}, but cannot fail over`}` : `${name(id)} loses ${snapshotAt ? `the writes since its snapshot, ${ago(snapshotAt)}` : "all its data"}`)
        .concat(loss.perNodeVolumes.map((id) => `${name(id)} loses this node's data`)), "no data loss") },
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
      ? html`<span><strong>No quorum here.</strong> ${plain(quarantine)}. Its view of other nodes may be out of date.</span>`
      : html`<span><strong>Quorum: ${reached.length} of ${count(voters.length, "voter")}.</strong> ${list(reached, 7)}</span>`}
  </p>`;
}

/**
 * Reports a network partition. A node cannot distinguish one from a dead peer, but the browser can
 * if it reaches both sides.
 */
export function PartitionNotice() {
  const originOf = (/** @type {string} */ host) => api.origins.find((origin) => new URL(origin).hostname === urlHost(host));
  const unresponsive = unreachableNodes().filter((node) => node.verdict !== "restarting" && originOf(node.host)).map((node) => node.host);
  const probe = async () => {
    const responses = await Promise.allSettled(unresponsive.map((host) => api.loginState(originOf(host))));
    return unresponsive.filter((_, index) => responses[index].status === "fulfilled");
  };
  const { value: running = [] } = useLoaded(probe, unresponsive.join(), 3000);
  if (running.length === 0) return null;
  const changeSide = () => {
    api.changeNode(originOf(running[0]));
    connect();
  };
  return html`<p class="notice bad">
    <${Icon} tone="bad" />
    <span><strong>The network is partitioned.</strong> Your browser reaches ${list(running)}, but ${state.nodes.get(state.cluster?.node ?? "")?.host} does not.</span>
    <button onClick=${changeSide}>View from ${running[0]}</button>
  </p>`;
}

/** @returns {Loads} */
function useLoads() {
  const last = useRef(/** @type {Api.NodeUsage[] | undefined} */ (undefined));
  const measure = async () => {
    // CPU usage is the difference between two readings.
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

/** Returns the term to show for node roles, which Compose calls labels. */
export const rolesWord = () => (currentBundles().length > 0 ? "roles" : "labels");

/** @type {(node: Api.NodeSummary, word: string) => string} */
export const describeNode = ({ isCore, isVoter, roles }, word) =>
  `${isCore ? "core" : "agent"}${isVoter ? ", voter" : ""}${roles.length > 0 ? ` · ${word}: ${name(roles.join(", "))}` : ""}`;

/** @param {{nodes: Api.NodeSummary[], loads: Loads}} props */
function Cards({ nodes, loads }) {
  const [shown, more] = usePage(nodes, 30);
  const word = rolesWord();
  return html`<div class="grid">${shown.map((node) => html`<${Card} key=${node.key} node=${node} about=${describeNode(node, word)} load=${loads.get(node.host)} />`)}</div>${more}`;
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
          <${Icon} tone=${tone} />${name(displayName(bundle))}<span class="unseen">, ${label}</span>
        </a></li>`;
      })}
      ${instances.length > INSTANCES_SHOWN && html`<li class="muted">and ${instances.length - INSTANCES_SHOWN} more</li>`}
      ${instances.length === 0 && html`<li class="muted">No instances</li>`}
    </ul>
  </div>`;
}
