// The types of gaia.mjs. See docs/sdk.md.

/** An id is 1 to 100 of A-Z a-z 0-9 . _ : / - (`app` and `student` at most 50). Use pseudonyms, never names. */
export type Id = string;

export type Options = {
  /** GAIA's address, such as https://gaia.example. */
  url: string;
  app: Id;
  student: Id;
  /** False stops the counting of keys, movement, scrolling and clicks. */
  auto?: boolean;
  /** False ignores Do Not Track and Global Privacy Control. */
  dnt?: boolean;
  /** True logs rejected metrics and dropped details to the console. */
  debug?: boolean;
} & (
  | {
      /** A session token, or a function that gets a new one. Only a function outlasts the token's expiry. */
      token: string | (() => string | Promise<string>);
    }
  | {
      /** An API key with only `metrics:write`. Prefer a token. */
      key: string;
    }
);

/** What a metric may say besides its type and value. `item` and `skill` default to those of `item()`. */
export interface Details {
  item?: Id | undefined;
  skill?: Id | undefined;
  element?: Id | undefined;
  correct?: boolean | undefined;
  /** The answer is nearly the same as the previous one. */
  similar?: boolean | undefined;
  /** The hint gives the answer away. */
  is_bottom?: boolean | undefined;
  hint_level?: number | undefined;
  attempt?: number | undefined;
  duration_ms?: number | undefined;
  bucket_ms?: number | undefined;
}

/** The state of a help request. Null means that nobody will respond. */
export type HelpState = "sent" | "seen" | "coming" | "done" | null;

/** Counts of metrics since `init`, before which they are missing. `queued` counts batches. */
export interface Status {
  sent?: number;
  rejected?: number;
  dropped?: number;
  queued: number;
}

export const version: string;
/** Start tracking, after stopping any earlier run. Throws a TypeError for an invalid option. Browser only. */
export function init(options: Options): void;
/** Stop tracking, report that the student has left, and hand the queue to the browser for delivery. */
export function stop(): void;
/** Set the item and skill to which later metrics are attributed. */
export function item(id?: Id, skill?: Id): void;
/** Report an answer. */
export function attempt(details: Details & { correct: boolean }): void;
/** Report that a hint was shown. */
export function hint(details?: Details & { level?: number }): void;
/** Report any other metric. `value` defaults to 1. */
export function track(type: Id, value?: number, details?: Details): void;
/** Ask the teacher for help. `tell` gets each new state, and the promise the first after "sent". */
export function helpPlease(tell?: (state: HelpState) => void, details?: Details): Promise<Exclude<HelpState, "sent">>;
/** Rate this session with a whole number from 1 to 5. A second rating replaces the first. */
export function rate(stars: number): void;
/** Send the queued metrics now. */
export function flush(): void;
/** Return how many metrics were sent, rejected and dropped, and how many batches are waiting. */
export function status(): Status;

declare const GAIA: Omit<typeof import("./gaia.mjs"), "default">;
export default GAIA;
