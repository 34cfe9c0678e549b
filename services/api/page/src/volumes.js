// What file systems and stores have in common. Both are volumes: images named `fs/NAME` and `s3/NAME`.

/** @import { Item } from "./api.js" */
/** @import { Fact } from "./parts.js" */
import { removalAction, startVolume, stopVolume } from "./actions.js";
import { h } from "./dom.js";
import { action, badge, empty, heading, imageLink, muted, notice, prose } from "./parts.js";
import { owns, shortName } from "./rights.js";
import { closedState, commonFacts, isFrozen, isStandby, standbyNotice } from "./snapshots.js";

/** @typedef {Item<"file-systems"> | Item<"stores">} Volume */

const STATE_TONES = /** @type {const} */ ({
  served: "ok",
  unserved: "warning",
  damaged: "error",
  stopped: "idle",
  importing: "idle",
  standby: "idle",
});

/** @param {Volume} volume */
export const volumeState = ({ state, closed, leader, unserved_because: why }) =>
  closed ? closedState() : [badge(STATE_TONES[state], state), h("small", {}, leader ? `led by ${leader}` : why && prose(why))];

/** @param {string} image */
export const volumeLink = (image) => imageLink(image, shortName(image));

/** @param {string} image @param {Volume} volume */
export function volumeHeading(image, volume) {
  const isStopped = volume.state === "stopped";
  const buttons = [
    !isFrozen(volume) &&
      (isStopped ? action("fs/start", "Start", () => startVolume(image)) : action("fs/stop", "Stop", () => stopVolume(image))),
    removalAction(image, volume.state),
  ];
  return [
    heading(volume.name, null, owns(volume.pool_name, image) && buttons),
    isStandby(volume) && standbyNotice(),
    isStopped && notice("warning", "It is stopped. Clients cannot use it until it is started."),
  ];
}

/** @param {string} image @param {Volume} volume @returns {Fact[]} */
export const volumeFacts = (image, volume) => [
  ["Pool", [volume.pool_name, volume.names_pool_name && muted(`, names in ${volume.names_pool_name}`)]],
  ...commonFacts(image, volume),
];

/** Stands in for what only a volume's leader knows. @param {Volume} volume */
export const unserved = ({ name, state }) =>
  state !== "served" && empty(`${name} is ${state}`, "Its contents appear once it is served.");
