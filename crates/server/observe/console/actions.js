// Actions that modify the cluster. Each describes its effect, shows the equivalent command and asks
// for confirmation.

import * as api from "./api.js";
import { count, errorText, name, quoted, shortId } from "./format.js";
import { projectHref, rolloutHref } from "./router.js";
import { hasRole, redraw, scaleOf } from "./state.js";
import { useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import { Command, Failure, html } from "./widgets.js";

/**
 * @typedef {object} Action
 * @property {string} label Button label.
 * @property {string} subject
 * @property {string} effect
 * @property {import("./state.js").Role} role
 * @property {(instances: number) => string} command
 * @property {(instances: number) => Promise<unknown>} run
 * @property {number} [instances] Initial value of the instance count field, if the dialog has one.
 * @property {boolean} [isIrreversible] Whether the action cannot be undone.
 */

/** @param {Api.Bundle} bundle */
const describe = (bundle) => `${name(bundle.attributes.bundleName)} ${shortId(bundle.bundleId)}`;

/** @param {Api.Rollout} rollout */
export const showRollout = (rollout) => location.assign(rolloutHref(rollout.id));

/** @type {(bundle: Api.Bundle) => Action} */
export const scale = (bundle) => ({
  label: scaleOf(bundle) > 0 ? "Scale" : "Run",
  subject: describe(bundle),
  effect: "Instances start one at a time.",
  role: "deploy",
  instances: scaleOf(bundle) || 1,
  command: (instances) => `conduct run ${shortId(bundle.bundleId)} --scale ${instances}`,
  run: (instances) => api.scale(bundle.bundleId, instances),
});

/** @type {(bundle: Api.Bundle) => Action} */
export const stop = (bundle) => ({
  label: "Stop",
  subject: describe(bundle),
  effect: `${count(scaleOf(bundle), "instance")} will stop, and requests to the bundle will fail. Its volumes are kept.`,
  role: "deploy",
  command: () => `conduct stop ${shortId(bundle.bundleId)}`,
  run: () => api.scale(bundle.bundleId, 0),
});

/** @type {(bundle: Api.Bundle) => Action} */
export const restart = (bundle) => ({
  label: "Restart",
  subject: describe(bundle),
  effect: "A rollout replaces the instances one at a time.",
  role: "deploy",
  command: () => `conduct restart ${shortId(bundle.bundleId)}`,
  run: () => api.startRollout({ specId: bundle.bundleId, replace: bundle.bundleId }).then(showRollout),
});

/** @type {(bundle: Api.Bundle) => Action} */
export const rollBack = (bundle) => ({
  label: "Roll back",
  subject: `to ${describe(bundle)}`,
  effect: "A rollout replaces the running release with this one and its original configuration.",
  role: "deploy",
  command: () => `conduct rollback ${quoted(bundle.attributes.bundleName)} --to ${shortId(bundle.bundleId)}`,
  run: () => api.startRollout({ specId: bundle.bundleId }).then(showRollout),
});

/** @type {(bundle: Api.Bundle) => Action} */
export const unload = (bundle) => ({
  label: "Unload",
  subject: describe(bundle),
  effect: "All nodes delete its archive and its configuration. To run this release again, you need your own copy of both. Its volumes are kept.",
  role: "deploy",
  isIrreversible: true,
  command: () => `conduct unload ${shortId(bundle.bundleId)}`,
  run: () => api.unload(bundle.bundleId).then(() => location.assign("#/bundles")),
});

/** Returns the actions available in a service's current state. @type {(project: Api.Project, service: Api.ProjectService) => Action[]} */
export function serviceActions(project, { name: service, scale, replicas, ready, state, isJob }) {
  if (state === "updating" || project.releases.some((release) => !release.endedAt)) return [];
  /** @type {(label: string, effect: string, run: Action["run"], args?: (instances: number) => string) => Action} */
  const action = (label, effect, run, args = () => service) => ({
    label,
    subject: name(service),
    effect,
    role: "deploy",
    command: (instances) => `conduct ${label.toLowerCase()} ${quoted(args(instances))} --project ${project.name}`,
    run,
  });
  const send = (/** @type {"start" | "stop" | "restart"} */ action) => () => {
    const services = [service];
    return api.changeProject(project.name, action === "start" ? { action, services } : { action, services, stopTimeoutSeconds: null });
  };
  const wanted = Math.max(replicas, 1);
  const start = action("Start", `It starts with ${count(wanted, "instance")}.`, send("start"));
  const stop = action("Stop", `${count(scale, "instance")} will stop, and requests to the service will fail. Its volumes are kept.`, send("stop"));
  if (state === "scheduled") return [{ ...stop, effect: "The job will not run until you start it again." }];
  if (scale === 0 || state === "completed") return [start];
  if (isJob) return state === "failing" && ready === 0 ? [start, stop] : [stop];
  const resize = action("Scale", "The next deployment restores the replica count in the Compose file.", (instances) => api.changeProject(project.name, { action: "scale", replicas: { [service]: instances } }), (instances) => `${service}=${instances}`);
  const restart = action("Restart", "New instances replace the old ones, one at a time.", send("restart"));
  return [{ ...resize, instances: scale }, restart, stop];
}

/** @type {(project: Api.Project, release: Api.ProjectRelease) => Action} */
export const rollBackProject = (project, { number }) => ({
  label: "Roll back",
  subject: `to release ${number} of ${name(project.name)}`,
  effect: "The services return to that release's images, settings and secrets. Jobs do not run again, and volumes keep their data.",
  role: "deploy",
  command: () => `conduct rollback --to ${number} --project ${project.name}`,
  run: () => api.rollBack(project.name, number).then(() => location.assign(projectHref(project.name))),
});

/** @type {(project: Api.Project, snapshot: Api.ReleaseSnapshot) => Action} */
export const rollBackWithData = (project, { before, release, takenAt, volumes }) => ({
  label: "Roll back with data",
  subject: `to before release ${before} of ${name(project.name)}`,
  effect: `The services restart with release ${release}. All writes to ${volumes.join(", ")} since ${new Date(takenAt).toLocaleString()} are lost. The replaced data is kept, so you can undo this.`,
  role: "deploy",
  command: () => `conduct rollback --with-data --before ${before} --project ${project.name}`,
  run: () => api.rollBackWithData(project.name, before).then(() => location.assign(projectHref(project.name))),
});

const ROLLOUT_TEXTS = {
  pause: ["Pause", "Both releases keep their instances until you resume."],
  resume: ["Resume", "The rollout continues with its next step."],
  promote: ["Promote", "The new release replaces the old one now, without further steps or pauses."],
  abort: ["Abort", "The old release gets its instances back, and the new one stops."],
};

/** @type {(rollout: Api.Rollout, action: Api.RolloutAction) => Action} */
export const changeRollout = (rollout, action) => ({
  label: ROLLOUT_TEXTS[action][0],
  subject: `the rollout of ${name(rollout.service)}`,
  effect: ROLLOUT_TEXTS[action][1],
  role: "deploy",
  command: () => `conduct rollout ${action} ${quoted(rollout.service)}`,
  run: () => api.changeRollout(rollout.id, action),
});

/** @type {(node: Api.NodeSummary) => Action} */
export const toggleDrain = ({ key, host, isDraining }) => ({
  label: isDraining ? "Undrain" : "Drain",
  subject: host,
  effect: isDraining
    ? "The node gets new instances again."
    : "Its instances move to other nodes, and it gets no new ones. Instances that can run nowhere else stay.",
  role: "admin",
  command: () => `conduct node ${isDraining ? "undrain" : "drain"} ${host}`,
  run: () => api.setDrain(key, !isDraining),
});

/** @type {(node: Api.NodeSummary) => Action} */
export const removeNode = ({ key, host }) => ({
  label: "Remove",
  subject: host,
  effect: "The cluster permanently revokes this node's key. The machine can only rejoin as a new node, without its state and its logs.",
  role: "admin",
  isIrreversible: true,
  command: () => `conduct node remove ${key.slice(0, 7)}`,
  run: () => api.removeNode(key).then(() => location.assign("#/nodes")),
});

/** The action whose dialog is open. @type {Action | undefined} */
let chosen;

/** @param {Action} [action] */
function choose(action) {
  chosen = action;
  redraw();
}

/** Renders nothing if the user's role does not allow the action. @param {{action: Action}} props */
export const ActionButton = ({ action }) =>
  hasRole(action.role) && html`<button aria-haspopup="dialog" onClick=${() => choose(action)}>${action.label}</button>`;

export const ActionDialog = () => chosen && html`<${Confirmation} action=${chosen} />`;

/** @param {{action: Action}} props */
function Confirmation({ action }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [instances, setInstances] = useState(String(action.instances ?? 0));
  const [{ isBusy, error }, setProgress] = useState({ isBusy: false, error: "" });
  useLayoutEffect(() => {
    dialog.current?.showModal();
    // The session may expire while the dialog is open.
    return () => void (chosen === action && (chosen = undefined));
  }, []);
  const close = () => dialog.current?.close();
  const submit = (/** @type {Event} */ event) => {
    event.preventDefault();
    if (isBusy) return;
    setProgress({ isBusy: true, error: "" });
    action.run(Number(instances)).then(close, (error) => setProgress({ isBusy: false, error: errorText(error) }));
  };
  return html`<dialog ref=${dialog} aria-labelledby="action-title" aria-describedby="action-effect" onClose=${() => choose()}>
    <form class="stack" onSubmit=${submit}>
      <h2 id="action-title">${action.label} ${action.subject}</h2>
      <p id="action-effect">${action.isIrreversible && html`<strong>This cannot be undone. </strong>`}${action.effect}</p>
      ${action.instances !== undefined &&
      html`<label>Number of instances
        <input type="number" min="0" required value=${instances}
          onInput=${(/** @type {{currentTarget: HTMLInputElement}} */ event) => setInstances(event.currentTarget.value)} />
      </label>`}
      <${Command} text=${action.command(Number(instances))} />
      <${Failure} text=${error} />
      <div class="row end">
        <button type="button" onClick=${close} autofocus=${action.isIrreversible}>Cancel</button>
        <button type="submit" class=${action.isIrreversible ? "danger" : "primary"} aria-disabled=${isBusy}>
          ${isBusy ? "Working…" : action.label}
        </button>
      </div>
    </form>
  </dialog>`;
}
