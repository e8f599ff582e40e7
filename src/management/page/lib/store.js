// User preferences, kept in the browser's local storage. If storage is unavailable, they last until the page is reloaded.

/** @type {Map<string, string>} */
const fallback = new Map();
const PREFIX = 'leveret.';

/**
 * @template T
 * @param {string} name
 * @param {T} defaultValue
 * @returns {T}
 */
export function recall(name, defaultValue) {
  try {
    const text = localStorage.getItem(PREFIX + name) ?? fallback.get(name);
    return text === null || text === undefined ? defaultValue : JSON.parse(text);
  } catch {
    return defaultValue;
  }
}

/** @param {string} name @param {unknown} value */
export function remember(name, value) {
  const text = JSON.stringify(value);
  fallback.set(name, text);
  try {
    localStorage.setItem(PREFIX + name, text);
  } catch {
    // The value is still in `fallback`.
  }
}
