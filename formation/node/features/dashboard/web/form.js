// The parts that forms share. Pure.

import { h } from "./dom.js";

// A phone must not correct code, nor send secrets to a spelling service.
export const LITERAL = { autocomplete: "off", autocapitalize: "none", autocorrect: "off", spellcheck: "false" };
export const NAME_RULE = "Lower-case letters, digits and hyphens";
export const NAME = { ...LITERAL, required: true, pattern: "[a-z0-9][a-z0-9\\-]*", title: NAME_RULE };

export function field(name, remark, control) {
  return h("label", { key: name }, h("b", null, name), control, h("small", null, remark));
}
