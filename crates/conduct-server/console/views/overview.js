// The first screen: what is wrong, what changes, and then what runs.

import { count, name, sentence } from "../format.js";
import { bundleHref } from "../router.js";
import { bundleStatus, currentBundles, groupBy, isProblem, may, nodeStatus, openRollouts, silentNodes, state, volumeStatus } from "../state.js";
import { Badge, BundleLink, Command, Empty, Heading, Icon, NodeLink, Section, html, usePage } from "../widgets.js";
import { Reasons } from "./bundle.js";
import { eventTable, withoutDetails } from "./events.js";
import { Quorum, SplitNotice } from "./nodes.js";
import { rolloutTable } from "./rollouts.js";

const EVENTS_SHOWN = 8;
/** Alerts that say the same as another entry of the list. */
const REPEATING_ALERTS = ["InstancesMissing", "NodeDown", "NoQuorum"];

export function OverviewView() {
  const [bundles, rollouts] = [currentBundles(), openRollouts()];
  const problems = findProblems(bundles);
  const [shownProblems, more] = usePage(problems, 10);
  const instances = [...state.instances.values()].flat().filter(({ instance }) => instance.isActive).length;
  const numbers = `${count(instances, "instance")} ready on ${count(state.nodes.size, "node")}`;
  const summary = problems.length > 0 ? `${count(problems.length, "problem")}. ${numbers}.` : `All is well: ${numbers}.`;
  const applications = html`<${Applications} bundles=${bundles} />`;
  return html`<${Heading} title="Overview" />
    <p class="notice large ${problems.length > 0 ? "bad" : "good"}" role="status">
      <${Icon} tone=${problems.length > 0 ? "bad" : "good"} /><strong>${summary}</strong>
    </p>
    ${problems.length > 0 &&
    html`<${Section} title="What is wrong"><ul class="card entries">${shownProblems}</ul>${more}<${SplitNotice} /><${Quorum} /><//>`}
    ${rollouts.length > 0 && html`<${Section} title="Running rollouts">${rolloutTable(rollouts)}<//>`}
    ${problems.length === 0 && applications}
    <${Section} title="Last events" aside=${html`<a href="#/events">All events</a>`}>
      ${eventTable(withoutDetails(state.events).slice(0, EVENTS_SHOWN))}
    <//>
    ${problems.length > 0 && applications}`;
}

/** @param {Api.Bundle[]} bundles */
function findProblems(bundles) {
  /** @type {(key: string, subject: unknown, status: import("../state.js").Status, details?: unknown) => unknown} */
  const entry = (key, subject, status, details) =>
    html`<li key=${key}><div class="row"><strong>${subject}</strong><${Badge} ...${status} /></div>${details}</li>`;
  const own = state.cluster?.quarantine ? state.nodes.get(state.cluster.node) : undefined;
  const nodes = [...(own ? [own] : []), ...silentNodes()];
  const volumes = [...state.volumes.values()].filter((volume) => isProblem(volumeStatus(volume)));
  const alerts = state.cluster?.alerts.filter((alert) => !REPEATING_ALERTS.includes(alert.name)) ?? [];
  return [
    ...bundles.filter((bundle) => isProblem(bundleStatus(bundle))).map((bundle) =>
      entry(bundle.bundleId, html`<${BundleLink} id=${bundle.bundleId} />`, bundleStatus(bundle), html`<${Reasons} bundle=${bundle} />`)),
    ...nodes.map((node) => entry(node.key, html`Node <${NodeLink} node=${node.key} host=${node.host} />`, nodeStatus(node))),
    ...volumes.map((volume) => entry(volume.id, `Volume ${name(volume.id)}`, volumeStatus(volume))),
    ...alerts.map((alert) =>
      entry(alert.name + alert.subject, name(alert.subject), { tone: "warning", label: alert.name }, html`<p>${sentence(alert.message)}</p>`)),
  ];
}

/** The bundles of one system are an application. @param {{bundles: Api.Bundle[]}} props */
function Applications({ bundles }) {
  const BUNDLES_SHOWN = 8;
  const [systems, more] = usePage([...groupBy(bundles, (bundle) => bundle.attributes.system)], 24);
  return html`<${Section} title="Applications" aside=${html`<a href="#/bundles">All bundles</a>`}>
    ${systems.length === 0 &&
    html`<${Empty}>Nothing runs yet.${may("deploy") && " Drop a bundle or a Compose file on this page, or use the command line."}<//>
      <${Command} text="conduct apply compose.yaml" />`}
    <div class="grid">
      ${systems.map(([system, members]) => html`<div class="card stack" key=${system}>
        <h3>${name(system)}</h3>
        <ul class="lines">
          ${members.slice(0, BUNDLES_SHOWN).map((bundle) =>
            html`<li><a href=${bundleHref(bundle.bundleId)}>${name(bundle.attributes.bundleName)}</a><${Badge} ...${bundleStatus(bundle)} /></li>`)}
          ${members.length > BUNDLES_SHOWN &&
          html`<li><a href="#/bundles?search=${encodeURIComponent(system)}">${members.length - BUNDLES_SHOWN} more</a></li>`}
        </ul>
      </div>`)}
    </div>
    ${more}
  <//>`;
}
