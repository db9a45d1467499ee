// Search dialog for projects, services, bundles, instances, nodes and rollouts. `/` opens it.

import { matches, name, shortId } from "../format.js";
import { bundleHref, nodeHref, projectHref, rolloutHref, serviceHref } from "../router.js";
import { allServices, bundleStatus, currentBundles, displayName, instanceStatus, nodeStatus, openRollouts, projectStatus, rolloutStatus, serviceStatus, state } from "../state.js";
import { useEffect, useRef, useState } from "../vendor/hooks.js";
import { Badge, html } from "../widgets.js";

const RESULTS_MAX = 10;

/** @param {string} search */
function* find(search) {
  for (const project of state.projects.values()) {
    if (matches(search, project.name)) yield { kind: "Project", title: project.name, href: projectHref(project.name), status: projectStatus(project) };
  }
  for (const { project, service, id } of allServices()) {
    const title = `${project.name}/${service.name}`;
    if (matches(search, id, title, service.image ?? "")) {
      yield { kind: "Service", title, href: serviceHref(project.name, service.name), status: serviceStatus(service) };
    }
  }
  for (const bundle of currentBundles()) {
    const { bundleName, system, tags } = bundle.attributes;
    if (matches(search, bundleName, system, bundle.bundleId, shortId(bundle.bundleId), ...tags)) {
      yield { kind: "Bundle", title: `${bundleName} ${tags[0] ?? ""}`, href: bundleHref(bundle.bundleId), status: bundleStatus(bundle) };
    }
  }
  for (const node of state.nodes.values()) {
    if (matches(search, node.host, node.key.slice(0, 7), ...node.roles)) {
      yield { kind: "Node", title: node.host, href: nodeHref(node.key), status: nodeStatus(node) };
    }
  }
  for (const rollout of openRollouts().filter(({ service }) => matches(search, service))) {
    yield { kind: "Rollout", title: rollout.service, href: rolloutHref(rollout.id), status: rolloutStatus(rollout) };
  }
  for (const { bundle, instance } of search.length >= 4 ? [...state.instances.values()].flat() : []) {
    if (instance.instance.startsWith(search)) {
      yield { kind: "Instance", title: `${displayName(bundle)} on ${instance.host}`, href: bundleHref(bundle.bundleId), status: instanceStatus(instance) };
    }
  }
}

export function Search() {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  /** `undefined` while the dialog is closed. */
  const [search, setSearch] = useState(/** @type {string | undefined} */ (undefined));
  const [position, setPosition] = useState(0);
  const type = (/** @type {string} */ text) => {
    setSearch(text);
    setPosition(0);
  };
  const open = () => {
    type("");
    dialog.current?.showModal();
  };
  useEffect(() => {
    const onKey = (/** @type {KeyboardEvent} */ event) => {
      const isTyping = event.target instanceof Element && event.target.closest("input, select, textarea, dialog[open]");
      if (event.key !== "/" || isTyping || event.ctrlKey || event.metaKey) return;
      event.preventDefault();
      open();
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);
  const results = search === undefined ? [] : [...find(search.trim())].slice(0, RESULTS_MAX);
  const go = (/** @type {string} */ href) => {
    dialog.current?.close();
    location.assign(href);
  };
  const onKeyDown = (/** @type {KeyboardEvent} */ event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step && event.key !== "Enter") return;
    event.preventDefault();
    if (step) setPosition((position + step + results.length) % (results.length || 1));
    else if (results[position]) go(results[position].href);
  };
  return html`<button aria-haspopup="dialog" aria-keyshortcuts="/" onClick=${open}>Search <kbd aria-hidden="true">/</kbd></button>
    <dialog ref=${dialog} class="search" aria-label="Search" closedby="any" onClose=${() => dialog.current?.open || setSearch(undefined)}>
      <input role="combobox" aria-label="Search" placeholder="Project, service, node, rollout or instance" autocomplete="off" value=${search ?? ""}
        aria-expanded=${results.length > 0} aria-controls="results" aria-activedescendant=${results[position] && `result-${position}`}
        onKeyDown=${onKeyDown} onInput=${(/** @type {{currentTarget: HTMLInputElement}} */ event) => type(event.currentTarget.value)} />
      <ul id="results" role="listbox" aria-label="Results" hidden=${results.length === 0}>
        ${results.map(({ kind, title, href, status }, index) => html`<li id="result-${index}" role="option" aria-selected=${index === position} onClick=${() => go(href)}>
          <span class="muted">${kind}</span><span>${name(title)}</span><${Badge} ...${status} />
        </li>`)}
      </ul>
      <p class="muted" role="status">${search && results.length === 0 && "Nothing matches."}</p>
    </dialog>`;
}
