// Keyboard movement between the rows of tables. As in WAI-ARIA's grid pattern, Tab visits one row of
// a table however long it is, and the arrow keys choose that row.

const controls = 'a[href], button';
const lastFocused = new WeakMap(); // tbody → row
const rowsOf = (parent) => [...parent.querySelectorAll('tbody > tr')].filter((row) => controlOf(row));
const controlOf = (row) => [...row.querySelectorAll(controls)].find((el) => el.checkVisibility());
const focusRow = (row) => row && controlOf(row).focus();

// limitTabStops runs before Tab moves the focus, because each render resets the attributes.
function limitTabStops(root) {
  for (const body of root.querySelectorAll('tbody')) {
    const rows = rowsOf(body);
    const current = rows.find((row) => row === lastFocused.get(body))
      ?? rows.find((row) => row.querySelector('.selected')) ?? rows[0];
    for (const el of body.querySelectorAll(controls)) el.tabIndex = current?.contains(el) ? 0 : -1;
  }
}

export function enableRowKeys(root) {
  root.addEventListener('focusin', ({ target }) => {
    const row = target.closest('tbody > tr');
    if (row) lastFocused.set(row.parentNode, row);
  });
  addEventListener('keydown', (event) => {
    if (event.key === 'Tab') limitTabStops(root);
    const row = event.target.closest('tbody > tr');
    if (!row || event.shiftKey || event.ctrlKey || event.metaKey || event.altKey) return;
    const rows = rowsOf(row.parentNode);
    const at = rows.indexOf(row);
    const to = { ArrowUp: at - 1, ArrowDown: at + 1, Home: 0, End: rows.length - 1 }[event.key];
    if (to === undefined) return;
    event.preventDefault();
    focusRow(rows[to]);
  });
}
