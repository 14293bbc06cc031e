// A double click is one click. Its second half would repeat a change, or press the button that has appeared in its
// place, such as Uncordon.

/** The usual limit of a double click. A tap or a key does not report that it is the second. */
const REPEAT_MS = 500;
const REPEAT_PIXELS = 8;

/** @type {MouseEvent | undefined} The last click, unless the user has done something else since. */
let last;

/** @param {MouseEvent} event */
function isAtLastClick(event) {
  return last !== undefined && Math.hypot(event.clientX - last.clientX, event.clientY - last.clientY) < REPEAT_PIXELS;
}

/** @param {MouseEvent} event */
function ignoreRepeat(event) {
  const isSoon = event.timeStamp - (last?.timeStamp ?? 0) < REPEAT_MS;
  const isRepeat = event.detail > 1 || (isSoon && isAtLastClick(event));
  last = event;
  if (isRepeat && event.target instanceof Element && event.target.closest("button")) {
    event.preventDefault();
    event.stopPropagation();
  }
}

export function ignoreDoubleClicks() {
  document.addEventListener("click", ignoreRepeat, { capture: true });
  document.addEventListener("pointermove", (event) => {
    if (!isAtLastClick(event)) last = undefined;
  });
  for (const other of ["input", "keyup"]) {
    document.addEventListener(other, (event) => {
      if (!(event instanceof KeyboardEvent && ["Enter", " "].includes(event.key))) last = undefined;
    });
  }
}
