// Application shell: navigation, connection status and global event handlers.

import { ActionDialog } from "./actions.js";
import * as api from "./api.js";
import { duration, name } from "./format.js";
import { route } from "./router.js";
import { changes, connect, currentBundles, disconnect, clearState, hasRole, redraw, state } from "./state.js";
import { useEffect, useRef, useState } from "./vendor/hooks.js";
import { render } from "./vendor/preact.js";
import { AuditView } from "./views/audit.js";
import { BackupsView } from "./views/backups.js";
import { BundleView } from "./views/bundle.js";
import { BundlesView } from "./views/bundles.js";
import { DomainsView } from "./views/domains.js";
import { EventsView } from "./views/events.js";
import { LoginView } from "./views/login.js";
import { NodeView } from "./views/node.js";
import { NodesView } from "./views/nodes.js";
import { OverviewView } from "./views/overview.js";
import { ProjectView, ServiceView } from "./views/project.js";
import { RolloutView, RolloutsView } from "./views/rollouts.js";
import { Search } from "./views/search.js";
import { SecretsView } from "./views/secrets.js";
import { TerminalView } from "./views/terminal.js";
import { UploadView, receiveFiles } from "./views/upload.js";
import { VolumesView } from "./views/volumes.js";
import { Icon, NotFound, html } from "./widgets.js";

/**
 * Views by first route segment. `item` handles routes with more segments. Views with a title appear
 * in the navigation; the others highlight its first entry.
 * @type {Record<string, {title?: string, view?: Function, item?: Function, role?: import("./state.js").Role, isUsed?: () => boolean}>}
 */
const VIEWS = {
  "": { title: "Projects", view: OverviewView },
  projects: { view: OverviewView, item: ProjectView },
  services: { item: ServiceView },
  terminal: { item: TerminalView },
  bundles: { title: "Bundles", view: BundlesView, item: BundleView, isUsed: () => currentBundles().length > 0 },
  nodes: { title: "Nodes", view: NodesView, item: NodeView },
  volumes: { title: "Volumes", view: VolumesView },
  backups: { title: "Backups", view: BackupsView, role: "admin" },
  domains: { title: "Domains", view: DomainsView },
  secrets: { title: "Secrets", view: SecretsView, role: "deploy" },
  rollouts: { title: "Rollouts", view: RolloutsView, item: RolloutView },
  events: { title: "Events", view: EventsView },
  audit: { title: "Audit", view: AuditView, role: "admin" },
  deploy: { title: "Deploy", view: UploadView, role: "deploy" },
};

function Console() {
  const [section, id, tab] = route().parts;
  const main = useRef(/** @type {HTMLElement | null} */ (null));
  const page = `${section}/${id}`;
  const firstPage = useRef(page);
  // Reset focus and scroll position as a page load would, for keyboard and screen reader users.
  useEffect(() => {
    if (firstPage.current !== page) main.current?.focus({ preventScroll: true });
    firstPage.current = "";
    scrollTo(0, 0);
  }, [page]);
  const View = Object.hasOwn(VIEWS, section) && VIEWS[section][id ? "item" : "view"];
  const current = VIEWS[section]?.title ? section : "";
  return html`<header>
      <button class="skip" onClick=${() => main.current?.focus()}>Skip to the content</button>
      <a class="brand" href="#/"><img src="/console/icon.svg" alt="" />Conduct</a>
      <nav aria-label="Views">
        ${Object.entries(VIEWS).map(([path, { title, role = "view", isUsed = () => true }]) =>
          title && hasRole(role) && isUsed() && html`<a href="#/${path}" aria-current=${path === current ? "page" : undefined}>${title}</a>`)}
      </nav>
      <div class="row"><${Search} /><${Account} /></div>
    </header>
    <main ref=${main} tabindex="-1">
      <div role="status">${state.failure && html`<${ConnectionLost} />`}</div>
      <div class="view ${state.isLive ? "" : "stale"}">
        ${state.cluster && (View ? html`<${View} key=${page} id=${id} tab=${tab} />` : html`<${NotFound} title="There is no such page" />`)}
      </div>
    </main>
    <footer class="muted">${state.isLive && `Live from ${new URL(api.currentOrigin()).hostname}`}</footer>
    <${ActionDialog} />`;
}

function Account() {
  const { name: user = "", role } = state.access ?? {};
  if (user === "anyone") return html`<span class="muted">No login needed</span>`;
  return html`<span class="muted">${name(user)} (${role})</span><button onClick=${() => api.logOut().then(clearState)}>Log out</button>`;
}

function ConnectionLost() {
  const others = api.origins.slice(1).map((origin) => html` <a href="${origin}/${location.hash}">${new URL(origin).hostname}</a>`);
  // A screen reader would read the age again every second.
  const age = html`<span aria-hidden="true"> This data is ${duration(Date.now() - state.lastFrameAt)} old.</span>`;
  return html`<p class="notice warning">
    <${Icon} tone="warning" />
    <span><strong>${state.failure}</strong>${state.cluster && age} Trying again.${others.length > 0 && html` Or open${others}.`}</span>
  </p>`;
}

function App() {
  const [, setRenderCount] = useState(0);
  useEffect(() => {
    changes.addEventListener("change", () => setRenderCount((count) => count + 1));
    connect();
  }, []);
  if (state.access === null) return html`<${LoginView} />`;
  return state.access ? html`<${Console} />` : html`<main>${state.failure ? html`<${ConnectionLost} />` : "Connecting…"}</main>`;
}

addEventListener("hashchange", redraw);
// Texts such as "5 s ago" change without an event.
setInterval(redraw, 1000);
// Hidden tabs disconnect, because all tabs share the browser's six connections per node.
document.addEventListener("visibilitychange", () => (document.hidden ? disconnect() : connect()));
addEventListener("dragover", (event) => event.preventDefault());
addEventListener("drop", (event) => {
  if (!event.dataTransfer?.files.length) return;
  event.preventDefault();
  if (state.access) receiveFiles([...event.dataTransfer.files]);
});
render(html`<${App} />`, /** @type {HTMLElement} */ (document.getElementById("app")));
