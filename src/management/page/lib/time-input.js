// Time input fields. They accept a local time, such as `2027-01-31 12:00`, or a duration before now, such as `1h30m`.

/** Converts user input to the API's time format. @param {string} text */
export function toApiTime(text) {
  const parts = /^\s*(\d{4}-\d\d-\d\d)(?:[ T]+(\d\d:\d\d(?::\d\d(?:\.\d+)?)?))?\s*$/.exec(text);
  const at = parts ? new Date(`${parts[1]}T${parts[2] ?? '00:00'}`).getTime() : NaN;
  // Pass other input to the broker, which either understands it or returns a readable error.
  return Number.isNaN(at) ? text.trim() : String(at);
}

/** Converts a time in the API's format to the text of an input field. @param {string} value */
export function toInputText(value) {
  if (!/^\d{12,}$/.test(value)) return value;
  const at = new Date(Number(value));
  const local = new Date(at.getTime() - at.getTimezoneOffset() * 60_000);
  return local
    .toISOString()
    .replace('T', ' ')
    .replace(/(:00)?(\.000)?Z$/, '');
}

export const TIME_HINT = 'Enter a local time, such as 2027-01-31 12:00, or a duration before now, such as 1h30m.';
