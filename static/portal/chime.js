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
const isAudible = () => soundWanted.isOn && audio?.state === "running";

// Update the switch, and keep the screen awake while sound is on, because a sleeping tablet cannot chime. The browser
// releases the wake lock when the page is hidden, and may refuse it.
function showSoundState() {
  soundSwitch.setAttribute("aria-checked", String(isAudible()));
  screenLock?.then((lock) => lock?.release());
  screenLock = isAudible() ? navigator.wakeLock?.request("screen").catch(() => null) : null;
}

async function resumeAudio() {
  if (soundWanted.isOn) {
    audio ??= Object.assign(new AudioContext(), { onstatechange: showSoundState });
    await audio.resume();
  }
  showSoundState();
}

function chime(kind) {
  if (!isAudible()) return;
  TONES_HZ[kind].forEach((frequency, index) => {
    const at = audio.currentTime + index * TONE_S;
    const tone = new OscillatorNode(audio, { frequency });
    const envelope = new GainNode(audio);
    envelope.gain.setValueAtTime(LOUDNESS, at).exponentialRampToValueAtTime(0.001, at + 3 * TONE_S);
    tone.connect(envelope).connect(audio.destination);
    tone.start(at);
    tone.stop(at + 3 * TONE_S);
  });
}

soundSwitch.addEventListener("click", async () => {
  soundWanted.isOn = !isAudible();
  await resumeAudio();
  chime("signal"); // a sample, for adjusting the volume
});
document.addEventListener("click", resumeAudio);
document.addEventListener("visibilitychange", showSoundState);
addEventListener("storage", showSoundState);
resumeAudio();
