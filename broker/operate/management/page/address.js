// The page's address, such as `#/queues/%2F/jobs?tab=consumers`. Its path names the view. Its options
// hold what the user has chosen there, so the choices survive a reload and can be shared.

/** The address without its options. */
export const viewPath = () => location.hash.split("?")[0] || "#/";

const query = () => new URLSearchParams(/\?(.*)/s.exec(location.hash)?.[1]);

/** The parts of the path. A part that was typed with a bare % is taken as it is. */
export function words() {
  return viewPath().replace(/^#\/?/, "").split("/").filter(Boolean).map((word) => {
    try {
      return decodeURIComponent(word);
    } catch {
      return word;
    }
  });
}

/** @param {string} title */
export const slug = (title) => title.toLowerCase().replace(/\W+/g, "-");

/**
 * The options of the current view. Once the user has left that view, `set` does nothing.
 * @param {string} [part] Names one of several lists in the view.
 */
export function options(part) {
  const path = viewPath();
  const prefix = part ? `${slug(part)}.` : "";
  return {
    /** @param {string} name */
    get: (name) => query().get(prefix + name),
    /** @param {Record<string, unknown>} values A falsy value removes its option. */
    set(values) {
      if (viewPath() !== path) return;
      const all = query();
      for (const [name, value] of Object.entries(values)) {
        if (value) all.set(prefix + name, String(value));
        else all.delete(prefix + name);
      }
      const text = String(all);
      if (text !== String(query())) history.replaceState(history.state, "", text ? `${path}?${text}` : path);
    },
  };
}

/**
 * A choice that the browser remembers for later views. An option in the address overrides it.
 * @param {string} name The option.
 * @param {string} key Its key in the browser's storage.
 * @param {string} fallback
 */
export function preference(name, key, fallback) {
  return {
    get: () => options().get(name) ?? localStorage.getItem(key) ?? fallback,
    /** Adds the remembered choice to the address. */
    publish() {
      const value = this.get();
      if (value !== fallback) options().set({ [name]: value });
    },
    /** @param {string} value */
    set(value) {
      localStorage.setItem(key, value);
      options().set({ [name]: value });
    },
  };
}
