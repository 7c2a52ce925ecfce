// The live class's sound: off until it is switched on, and then remembered on this device.
"use strict";

const TONES_HZ = { help: [660, 880, 1100], signal: [660, 520] };
const TONE_S = 0.18;
const LOUDNESS = 0.25;

const soundSwitch = document.getElementById("sound");
const soundWanted = kept("localStorage", "sound");
let audio = null;
let screenLock = null; // the promise of one

// A browser keeps a new page silent until it is touched: the switch tells what is so, not what is wanted.
const sounds = () => soundWanted.isOn && audio?.state === "running";

// A tablet that sleeps hears nothing. The browser takes the lock from a page out of sight, and may refuse it.
function showSound() {
  soundSwitch.setAttribute("aria-checked", String(sounds()));
  screenLock?.then((lock) => lock?.release());
  screenLock = sounds() ? navigator.wakeLock?.request("screen").catch(() => null) : null;
}

async function wakeSound() {
  if (soundWanted.isOn) {
    audio ??= Object.assign(new AudioContext(), { onstatechange: showSound });
    await audio.resume();
  }
  showSound();
}

function chime(kind) {
  if (!sounds()) return;
  TONES_HZ[kind].forEach((frequency, place) => {
    const at = audio.currentTime + place * TONE_S;
    const tone = new OscillatorNode(audio, { frequency });
    const fading = new GainNode(audio);
    fading.gain.setValueAtTime(LOUDNESS, at).exponentialRampToValueAtTime(0.001, at + 3 * TONE_S);
    tone.connect(fading).connect(audio.destination);
    tone.start(at);
    tone.stop(at + 3 * TONE_S);
  });
}

soundSwitch.addEventListener("click", async () => {
  soundWanted.isOn = !sounds();
  await wakeSound();
  chime("signal"); // to set the volume by
});
document.addEventListener("click", wakeSound);
document.addEventListener("visibilitychange", showSound);
addEventListener("storage", showSound);
wakeSound();
