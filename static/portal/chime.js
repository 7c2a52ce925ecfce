// The chime of the live class page. It is off by default, and the choice is remembered on this device.
"use strict";

const TONES_HZ = { help: [660, 880, 1100], signal: [660, 520] };
const TONE_S = 0.18;
const LOUDNESS = 0.25;

const soundSwitch = document.getElementById("sound");
const soundWanted = kept("localStorage", "sound");
let audio = null;
let screenLock = null; // a promise of the screen wake lock

// Browsers mute a new page until the user interacts with it, so the switch shows the actual state, not the preference.
const sounds = () => soundWanted.isOn && audio?.state === "running";

// Update the switch, and keep the screen awake while sound is on, because a sleeping tablet cannot chime. The browser
// releases the wake lock when the page is hidden, and may refuse it.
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
  chime("signal"); // a sample, for adjusting the volume
});
document.addEventListener("click", wakeSound);
document.addEventListener("visibilitychange", showSound);
addEventListener("storage", showSound);
wakeSound();
