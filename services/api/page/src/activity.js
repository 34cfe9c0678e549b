// What the cluster does and has done: tasks, and the audit trail.

/** @import { Answer, Item } from "./api.js" */
/** @import { Column } from "./table.js" */
import { h } from "./dom.js";
import { bytes, count, moment } from "./format.js";
import { status } from "./live.js";
import { card, empty, heading, loaded, muted, progress, prose, tag } from "./parts.js";
import { poolState } from "./pools.js";
import { listing, table } from "./table.js";

/** @param {Item<"tasks">} task */
const progressOf = ({ progress: own }) => own && progress(own.done_bytes, own.total_bytes, `of ${bytes(own.total_bytes)}`);

/** @param {Item<"tasks">} task */
const taskKey = ({ kind, subject }) => `${kind} ${subject}`;

/** @type {Column<Item<"tasks">>[]} */
const TASK_COLUMNS = [
  { title: "Task", look: "name", cell: (task) => [tag(task.kind), " ", task.subject] },
  { title: "State", cell: (task) => [prose(task.state), progressOf(task)] },
];

/** @param {Item<"tasks">[]} items */
export const taskTable = (items) => table("Tasks", items, taskKey, TASK_COLUMNS);

/** @param {Answer<"status">} now */
function pgStates({ pgs }) {
  const states = Object.entries(pgs.by_state).map(([state, number]) => tag(`${count(number)} ${state}`));
  return states.length > 0 && h("p.outlook", {}, "Placement groups: ", states);
}

export function tasks() {
  const pools = (/** @type {Answer<"status">} */ now) =>
    now.pools.length === 0
      ? empty("No pools")
      : table("Recovery", now.pools, ({ id }) => id, [
          { title: "Pool", look: "name", cell: (pool) => h("b", {}, pool.name) },
          { title: "State", cell: poolState },
          { title: "Object copies to go", look: "number minor", cell: (pool) => count(pool.missing) },
          {
            title: "Clean PGs",
            look: "wide",
            cell: (pool) => progress(pool.clean, pool.pgs, `${count(pool.clean)} of ${count(pool.pgs)}`),
          },
        ]);
  return [
    heading("Tasks", "What runs in the background, and what waits."),
    listing("tasks", { nouns: "tasks", hint: "The cluster is at rest.", order: "kind", key: taskKey, columns: TASK_COLUMNS }),
    card(
      "Recovery",
      null,
      loaded(status(), (now) => [pools(now), pgStates(now)]),
    ),
  ];
}

export const log = () => [
  heading("Audit trail", "Who changed what, and when."),
  listing("log", {
    nouns: "entries",
    hint: null,
    order: "-revision",
    key: (entry) => `${entry.at_ms} ${entry.text}`,
    columns: [
      { title: "When", sort: "revision", look: "time", cell: (entry) => moment(entry.at_ms) },
      { title: "What", look: "name", cell: (entry) => entry.text },
      { title: "Key", sort: "key", look: "roomy", cell: (entry) => entry.key },
      {
        title: "From",
        look: "minor roomy",
        cell: (entry) => [
          entry.caller && h("div", {}, entry.caller),
          muted([entry.program, entry.host ?? entry.address].filter(Boolean).join(" on ")),
        ],
      },
    ],
  }),
];
