// The last snapshot and off-site backup of the cluster state and of each volume.

import * as api from "../api.js";
import { name, plain, sentence } from "../format.js";
import { state } from "../state.js";
import { Badge, Command, Failure, Heading, Icon, Time, html, table, useLoaded } from "../widgets.js";

const RELOAD_MS = 10_000;

/** @param {string | null | undefined} time */
const timeOrNever = (time) => (time ? html`<${Time} time=${time} />` : "never");

/** @type {(item?: Api.OffsiteItem) => import("../state.js").Status} */
function offsiteStatus(item) {
  if (item?.damage) return { tone: "bad", label: "damaged" };
  if (item?.isExcluded) return { tone: "idle", label: "excluded" };
  if (!item?.takenAt) return { tone: "warning", label: "no backup" };
  return item.problem ? { tone: "warning", label: "outdated" } : { tone: "good", label: "backed up" };
}

export function BackupsView() {
  const { value, error } = useLoaded(() => Promise.all([api.offsiteBackup(), api.stateSnapshots()]), "backups", RELOAD_MS);
  const destination = value?.[0].location;
  return html`<${Heading} title="Backups" about=${destination && html`Off-site destination: <code>${plain(destination)}</code>`} />
    <${Failure} text=${error} />
    ${value && !destination && html`<p class="notice warning"><${Icon} tone="warning" /><span>Off-site backups are disabled. Snapshots are stored only in this cluster.</span></p>`}
    ${value && backupTable(...value)}
    <${Command} text="conduct backup status" />`;
}

/** @param {Api.OffsiteBackup} offsite @param {Api.StateSnapshot[]} snapshots */
function backupTable(offsite, snapshots) {
  const items = new Map(offsite.items.map((item) => [item.name, item]));
  const rows = [
    { title: "Cluster state", snapshotAt: snapshots.at(-1)?.takenAt, item: items.get("cluster") },
    ...[...state.volumes.values()].map(({ id, snapshotAt }) => ({ title: name(id), snapshotAt, item: items.get(id) })),
  ];
  const status = (/** @type {Api.OffsiteItem | undefined} */ item) => {
    const reason = item?.damage ?? item?.problem;
    return html`<${Badge} ...${offsiteStatus(item)} />${reason && html`<p class="muted">${sentence(reason)}</p>`}`;
  };
  return table("Backups", rows, "", [
    { title: "Data", cell: ({ title }) => title },
    { title: "Last snapshot", cell: ({ snapshotAt }) => timeOrNever(snapshotAt) },
    { title: "Off-site", cell: ({ item }) => status(item) },
    { title: "Last off-site backup", isMinor: true, cell: ({ item }) => timeOrNever(item?.takenAt) },
    { title: "Verified", isMinor: true, cell: ({ item }) => timeOrNever(item?.verifiedAt) },
  ]);
}
