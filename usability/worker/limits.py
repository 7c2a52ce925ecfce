"""The bounds on a worker's rows: how many it reads at once, keeps waiting, and folds in one step, and for how long."""

# How many rows of a room are read at once. A room with fewer than FEW_ROWS to catch up on reads them when it
# is set up. Otherwise it reads pages of PAGE_ROWS, and then the most recent seconds in one larger page.
FEW_ROWS = 2_500
PAGE_ROWS = 20_000
LAST_PAGE_ROWS = 100_000
# A step sets up no further room once the new ones have this many rows to catch up on. Those are their first slices.
SET_UP_ROWS = 8_000
# The most observations that one step folds across all rooms apart from those, and the smallest slice per room.
# With smaller slices, forty busy classrooms would send rows faster than they are folded.
STEP_ROWS = 8_000
SLICE_MIN = 100
# The time per step in which rooms that are behind may begin a turn, and again for reading their pages. New rows of
# other rooms are delayed by this much, and by the turns that are then under way or guaranteed.
TURNS_S = 0.1
# However few its rows, a room's fold is paused after ROOM_S, or once the step has taken STEP_S. The rooms that are
# left then share LAST_ROOMS_S. With a second between renewals, all of that fits into a lease.
ROOM_S = 0.25
STEP_S = 1.25
LAST_ROOMS_S = 0.5
# What each decision counts towards those times, since it has yet to be written.
DECISION_S = 0.001
# A room that kept up until it was paused has this many turns ahead of the others. An ordinary class that has had one
# large batch needs no more, and must not queue behind the classes that are costly for minutes.
EARLY_TURNS = 4
# Rooms that are behind split STEP_ROWS into at most this many slices. Every slice has a fixed cost, however
# short it is: the state of the whole class is unpacked and packed again.
TURNS_SHARING = 8
# While BUSY_ROWS rows are waiting, a room with FAR_BEHIND_ROWS of them leaves the stream. No further pages
# are read while the rooms that are paging or new hold BUSY_ROWS, or twice that for a room with a help request.
BUSY_ROWS = 50_000
FAR_BEHIND_ROWS = 5_000
# If this many rows are waiting nonetheless, every room with more than a minimal slice leaves the stream, and
# no further room is set up.
WAITING_MAX = 250_000
# The most ids of folded rows that a checkpoint lists. A room holds up to twice as many. A successor reads the other
# recent rows again, and the fold skips them as duplicates.
FOLDED_IDS = 20_000
