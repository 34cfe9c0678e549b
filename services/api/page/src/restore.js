// Brings back old versions and deleted objects of a bucket.

/** @import { Folder, Target } from "./objects.js" */
import { ask, operation } from "./dialog.js";

/** A deleted object comes back as it was. @param {Target} target */
export const undeleteObject = ({ store, bucket, key }) =>
  ask({ title: `Restore ${key}`, verb: "Restore", request: () => operation("s3/object-restore", { store, bucket, key }) });

/** @param {Target} target @param {boolean} keepsVersions otherwise the copy may take the place of another version */
export const restoreVersion = (target, keepsVersions) =>
  ask({
    title: `Restore a version of ${target.key}`,
    verb: "Restore",
    request: () => operation("s3/object-restore", target),
    destroys: () => !keepsVersions && "replace",
  });

/** @param {Folder} folder */
export const undeleteFolder = ({ store, bucket, prefix }) =>
  ask({
    title: `Restore the deleted objects of ${prefix || bucket}`,
    verb: "Restore",
    fields: {
      deleted_within: {
        label: "Those that were deleted",
        options: [
          ["", "at any time"],
          ["1h", "in the last hour"],
          ["1d", "in the last 24 hours"],
          ["7d", "in the last 7 days"],
        ],
      },
    },
    request: (_, edited) => operation("s3/object-restore", { store, bucket, key: prefix, recursive: true, ...edited }),
  });
