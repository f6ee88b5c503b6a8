// The actions that set GPUs, GPU-hours and tokens: for one person, for several, or by default.

import { h } from "../dom.js";
import { live } from "../live.js";
import { EVERYONE, GPUS, LIMITS, appliesTo, limitsSetFor } from "./budgets.js";
import {
  areValid,
  blockedJobsNotice,
  defaultText,
  limitField,
  limitOptions,
  limitsBody,
  textOf,
} from "./limit_fields.js";

const EFFECT = "A new limit stops nothing that runs. A budget also holds for later months, until you change it.";

const ownersWithDefaultGpus = (policy) =>
  live.jobs.map((job) => job.owner).filter((owner) => !(GPUS.key in limitsSetFor(policy, owner)));

/** Return the action's parts that do not depend on whose limits they are. Only the changed fields are sent. */
function limitsAction(owners, limits, policy) {
  const isDefault = owners[0] === EVERYONE;
  const defaults = limitsSetFor(policy, EVERYONE);
  const textsOf = ({ key }) => new Set(owners.map((owner) => String(limitsSetFor(policy, owner)[key] ?? "")));
  // A limit that differs between the owners starts empty, and then an empty field changes nothing.
  const mixed = limits.filter((each) => textsOf(each).size > 1);
  const before = Object.fromEntries(
    limits.map((each) => [each.key, mixed.includes(each) ? "" : [...textsOf(each)][0]]),
  );
  const changed = (values) => limits.filter((each) => textOf(values, each) !== before[each.key]);

  function field(values, limit) {
    if (isDefault) return limitField(values, limit, { placeholder: "No limit" });
    const usual = defaultText(defaults[limit.key]);
    if (mixed.includes(limit)) {
      return limitField(values, limit, {
        placeholder: "Differs: keep each",
        note: `${usual}. Type "default" for it.`,
      });
    }
    return limitField(values, limit, { placeholder: usual, note: textOf(values, limit) && usual });
  }

  function group(values, legend, some) {
    const fields = some.map((limit) => field(values, limit));
    return some.length > 0 && h("fieldset", h("legend", legend), h("div.fields", fields));
  }

  return {
    confirmation: "Save",
    role: "admin",
    form: {
      values: () => ({ ...before }),
      describe: (values) => [
        group(
          values,
          "Jobs and notebooks",
          limits.filter((each) => each.isForGpus),
        ),
        group(
          values,
          "Models, with all keys together",
          limits.filter((each) => !each.isForGpus),
        ),
        changed(values).includes(GPUS) && blockedJobsNotice(isDefault ? ownersWithDefaultGpus(policy) : owners, values),
      ],
      isReady: (values) => changed(values).length > 0 && areValid(changed(values), values),
    },
    command: (values) => [
      ...["policy", "set"],
      ...(isDefault ? [] : ["--owner", owners.join(",")]),
      ...limitOptions(changed(values), values),
    ],
    path: "/v1/policy",
    body: (values) => ({ owner: isDefault ? undefined : owners[0], limits: limitsBody(changed(values), values) }),
  };
}

/** The action's request changes the first of `people`. selection_actions.js repeats it for the others. */
export function editLimits(people, policy, done) {
  const names = people.map((each) => each.name);
  const limits = LIMITS.filter((limit) => people.some((each) => appliesTo(limit, each)));
  return {
    ...limitsAction(names, limits, policy),
    label: "Set limits",
    title: `Limits of ${names[0]}`,
    text: `An empty field uses the default, and "unlimited" removes the limit. ${EFFECT}`,
    result: () => `Changed the limits of ${names[0]}`,
    done,
  };
}

export const editDefaultLimits = (policy, done) => ({
  ...limitsAction([EVERYONE], LIMITS, policy),
  label: "Default limits",
  title: "Default limits",
  text: `They apply to each person who has no such limit of their own, also to admins. ${EFFECT}`,
  result: () => "Changed the default limits",
  done,
});
