// The broker's patterns (PCRE, searched and not anchored) tried in the browser, for previews. The broker's word is the last.

/**
 * Null where a browser does not know what the pattern means, or there is an error in it.
 * @param {string} source
 * @returns {RegExp | null}
 */
export function pattern(source) {
  let flags = '';
  // Classes by name are something else to a browser, and no error.
  let known = !/\[:\w+:\]/.test(source);
  const text = source
    .replace(/^\(\?([ims]+)\)/, (_, found) => {
      flags = found;
      return '';
    })
    .replaceAll('(?P<', '(?<')
    .replace(/\\([^])/g, (both, one) => {
      if (one === 'A') return '^';
      if (one === 'z' || one === 'Z') return '$';
      if (/[a-z]/i.test(one) && !/[dDwWsSbBnrtf]/.test(one)) known = false;
      return both;
    });
  for (const more of known ? ['u', ''] : []) {
    try {
      return new RegExp(text, flags + more);
    } catch {
      // Some escapes that PCRE takes are errors with `u`.
    }
  }
  return null;
}
