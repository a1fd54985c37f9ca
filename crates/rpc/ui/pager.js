// A list that is shown one page at a time. Turning a page reads its source at most once.

import { fill, h, number } from "./dom.js";

export const PAGE_LEN = 25;

/**
 * @template T
 * @typedef {() => Promise<{items: T[], isLast: boolean}>} Source Returns the next items with a bounded effort, so perhaps none.
 */

/**
 * Returns an element that loads the first page.
 * @template T
 * @param {Source<T>} source
 * @param {(items: T[]) => Promise<unknown>} render
 * @param {{empty: unknown, labels?: [string, string]}} texts The note for an empty list, and the labels of the two buttons.
 * @returns {HTMLElement}
 */
export function pagedList(source, render, { empty, labels = ["Newer", "Older"] }) {
  /** @type {T[][]} */
  const pages = [];
  /** @type {T[]} The items that were read and are on no page yet. */
  let unshown = [];
  let current = -1;
  let isExhausted = false;
  let isLoading = false;

  const content = h("div");
  const status = h("span", { class: "quiet", role: "status" });
  const back = h("button", { type: "button", hidden: true, onclick: () => turnTo(current - 1) }, labels[0]);
  const forward = h("button", { type: "button", hidden: true, onclick: () => turnTo(current + 1) }, labels[1]);
  const hasMore = () => current + 1 < pages.length || unshown.length > 0 || !isExhausted;

  async function addPage() {
    if (unshown.length < PAGE_LEN && !isExhausted) {
      const { items, isLast } = await source();
      unshown = unshown.concat(items);
      isExhausted = isLast;
    }
    if (unshown.length) pages.push(unshown.splice(0, PAGE_LEN));
  }

  /**
   * Shows a page, and returns the text that goes below it.
   * @param {number} index
   */
  async function show(index) {
    if (index === pages.length) await addPage();
    if (index === pages.length) {
      if (!isExhausted) return `None in the part searched so far. “${labels[1]}” continues the search.`;
      return index ? "There are no more." : empty;
    }
    fill(content, await render(pages[index]));
    if (current >= 0 && content.getBoundingClientRect().top < 0) content.scrollIntoView();
    current = index;
    return (index > 0 || hasMore()) && `Page ${number(index + 1)}`;
  }

  /** @param {number} index */
  async function turnTo(index) {
    if (isLoading) return;
    isLoading = true;
    fill(status, "Loading…");
    fill(status, await show(index).catch((error) => h("span", { class: "failed" }, error.message)));
    isLoading = false;

    back.disabled = current <= 0;
    forward.disabled = !hasMore();
    back.hidden = forward.hidden = back.disabled && forward.disabled;
  }

  turnTo(0);
  return h("div", {}, content, h("div", { class: "pager" }, status, back, forward));
}
