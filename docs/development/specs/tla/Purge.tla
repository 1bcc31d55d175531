------------------------------- MODULE Purge -------------------------------
(* One client writes a key while the key's tombstone is settled and removed  *)
(* (R7, R12, R35-R38). The client carries a token: the greatest version that *)
(* it has seen. Versions may go backwards at a purge, and yet its last       *)
(* acknowledged write must win.                                              *)
(*                                                                           *)
(* Modelled: three replicas that have held the tombstone for gc_grace, a     *)
(* floor that the purge of another key raises, and one background round      *)
(* whose messages arrive at any time before it ends, or never. Commits and   *)
(* overlay entries arrive at any time, or never.                             *)
(* Assumed: a round ends within the minute for which its promise delays the  *)
(* settle step, and a replica remembers that promise for so long.            *)
(* Not modelled: crashes and other clients. The client's own strong          *)
(* operations take one step each; Register.tla interleaves those.            *)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANTS
  Acc,
  Scenario,  \* "create": a strong create, then an eventual put
             \* "token":  two eventual puts by a client that has read the tombstone
             \* "fresh":  two eventual puts by a client that has not, and the background round
  Mistakes   \* a set of:
             \* "floor":    a strong read ignores that the floor rejected its own commit
             \* "drop":     a write drops a token that a strong read did not confirm, even if its base is past
             \* "unsettle": an Accept clears the settled mark
             \* "inherit":  an entry that is folded over a settled tombstone takes the tombstone's base ballot
             \* "early":    a replica settles while a round that it has promised is still running
             \* "raise":    as "early", but settling raises the promise above that round
             \* "flag":     a settled replica stores only entries that are above the tombstone or based on an absent key

VARIABLES
  A,        \* the replicas
  ballot,   \* the greatest ballot issued
  sent,     \* the proposals, each with the replicas that have accepted it
  round,    \* the background round
  token,
  entries,  \* the client's eventual writes
  done,     \* the number of acknowledged writes
  mayRaise  \* whether the purge of another key is still to come
vars == <<A, ballot, sent, round, token, entries, done, mayRaise>>

Sym == Permutations(Acc)
Quorums == {Q \in SUBSET Acc : 2 * Cardinality(Q) > Cardinality(Acc)}
Max(S) == CHOOSE m \in S : \A n \in S : n <= m

\* Records and entries have the same fields. The version is (base, stamp), `n` numbers the client's writes, and
\* `onAbsent` marks an entry that is based on an absent key. Ballots are even; an odd promise lies just above one.
Nil == [base |-> 0, stamp |-> 0, n |-> 0, onAbsent |-> FALSE]
Tombstone == [Nil EXCEPT !.base = 1]
Anchor == 2
Lt(u, v) == u.base < v.base \/ (u.base = v.base /\ u.stamp < v.stamp)
Newest(S) == CHOOSE u \in S : \A v \in S : ~Lt(u, v)

Empty == [pr |-> 0, ab |-> 0, ar |-> Nil, cb |-> 0, cr |-> Nil, ov |-> Nil, settled |-> FALSE, floor |-> 0, gone |-> FALSE]
NoRound == [b |-> 0, replies |-> {}, running |-> FALSE]
Init == /\ A = [a \in Acc |-> [Empty EXCEPT !.pr = Anchor, !.cb = Anchor, !.cr = Tombstone]]
        /\ ballot = Anchor /\ sent = {} /\ round = NoRound /\ entries = {} /\ done = 0
        /\ token = IF Scenario = "token" THEN Tombstone ELSE Nil
        /\ mayRaise = (Scenario = "create")

\* ---- one replica
Top(s) == Max({s.ab, s.cb})
Promise(s) == Max({s.pr, s.cb, IF Top(s) = 0 THEN s.floor ELSE 0})
Visible(e, s) == s.cb = 0 \/ Lt(s.cr, e) \/ (s.settled /\ (e.onAbsent \/ "flag" \notin Mistakes))
Accepted(s, b, r) == [s EXCEPT !.pr = b, !.ab = b, !.ar = r, !.settled = @ /\ "unsettle" \notin Mistakes]
BelowFloor(s, b) == b <= s.floor /\ s.cb = 0 /\ s.ab \notin 1..s.floor
Committed(s, b, r) ==
  IF b <= s.cb \/ BelowFloor(s, b) THEN s
  ELSE [s EXCEPT !.cb = b, !.cr = r, !.settled = FALSE, !.ov = IF Lt(r, @) THEN @ ELSE Nil,
                 !.ab = IF s.ab > b THEN @ ELSE 0, !.ar = IF s.ab > b THEN @ ELSE Nil]

\* ---- what a round computes from the replica states R (R15)
TopBallot(R) == Max({Top(s) : s \in R})
TopRecord(R) == LET s == CHOOSE t \in R : Top(t) = TopBallot(R) IN IF s.ab > s.cb THEN s.ar ELSE s.cr
IsSettled(R) == \E s \in R : s.settled /\ s.cb = TopBallot(R)
IsAbsent(R) == TopBallot(R) = 0 \/ IsSettled(R)
Counting(R) == {e \in {s.ov : s \in R} \ {Nil} : Lt(TopRecord(R), e) \/ (IsAbsent(R) /\ e.onAbsent)}
Folded(R) ==   \* Nil if there is nothing to propose
  IF Counting(R) = {} THEN (IF IsAbsent(R) THEN Nil ELSE TopRecord(R))
  ELSE [Newest(Counting(R)) EXCEPT !.onAbsent = FALSE,
                                   !.base = IF "inherit" \in Mistakes THEN Max({@, TopRecord(R).base}) ELSE @]

\* ---- the background round accepts the current value again
Reply(a) == [a |-> a, state |-> [A[a] EXCEPT !.pr = 0, !.floor = 0, !.gone = FALSE]]
Begin(a) ==
  /\ Scenario = "fresh" /\ round = NoRound
  /\ ballot' = ballot + 2
  /\ round' = [b |-> ballot', replies |-> {Reply(a)}, running |-> TRUE]
  /\ A' = [A EXCEPT ![a].pr = ballot']
  /\ UNCHANGED <<sent, token, entries, done, mayRaise>>
Prepare(a) ==
  /\ Cardinality(round.replies) = 1 /\ round.b > Promise(A[a])
  /\ round' = [round EXCEPT !.replies = @ \cup {Reply(a)}]
  /\ A' = [A EXCEPT ![a].pr = round.b]
  /\ UNCHANGED <<ballot, sent, token, entries, done, mayRaise>>
Propose ==
  /\ {r.a : r \in round.replies} \in Quorums
  /\ round' = [round EXCEPT !.replies = {}]
  /\ LET record == Folded({r.state : r \in round.replies})
     IN sent' = IF record = Nil THEN sent ELSE sent \cup {[b |-> round.b, record |-> record, by |-> {}]}
  /\ UNCHANGED <<A, ballot, token, entries, done, mayRaise>>
End ==
  /\ round.running /\ round' = [round EXCEPT !.replies = {}, !.running = FALSE]
  /\ sent' = {p \in sent : p.by # {}}
  /\ UNCHANGED <<A, ballot, token, entries, done, mayRaise>>

\* ---- messages that arrive at any time
Accept(p, a) ==
  /\ (p.b = round.b => round.running) = TRUE
  /\ a \notin p.by /\ p.b >= Promise(A[a]) /\ p.b > A[a].cb /\ (Top(A[a]) > 0 \/ p.b > A[a].floor) = TRUE
  /\ A' = [A EXCEPT ![a] = Accepted(@, p.b, p.record)]
  /\ sent' = (sent \ {p}) \cup {[p EXCEPT !.by = @ \cup {a}]}
  /\ UNCHANGED <<ballot, round, token, entries, done, mayRaise>>
Commit(p, a) ==
  /\ p.by \in Quorums
  /\ A' = [A EXCEPT ![a] = Committed(@, p.b, p.record)]
  /\ UNCHANGED <<ballot, sent, round, token, entries, done, mayRaise>>
Store(e, a) ==
  /\ Lt(A[a].ov, e) /\ Visible(e, A[a])
  /\ A' = [A EXCEPT ![a].ov = e]
  /\ UNCHANGED <<ballot, sent, round, token, entries, done, mayRaise>>

\* ---- the purge
IsPurgeable(s) == s.cb = Anchor /\ s.ab = 0 /\ s.ov = Nil
Settle(a) ==
  /\ IsPurgeable(A[a]) /\ ~A[a].settled
  /\ (round.running /\ A[a].pr = round.b => Mistakes \cap {"early", "raise"} # {}) = TRUE
  /\ A' = [A EXCEPT ![a].settled = TRUE, ![a].pr = IF "raise" \in Mistakes THEN @ + 1 ELSE @]
  /\ UNCHANGED <<ballot, sent, round, token, entries, done, mayRaise>>
Remove(a) ==
  /\ IsPurgeable(A[a]) /\ A[a].settled
  /\ ((\E c \in Acc : A[c].gone) \/ \A c \in Acc : A[c].settled /\ IsPurgeable(A[c])) = TRUE
  /\ A' = [A EXCEPT ![a] = [Empty EXCEPT !.gone = TRUE, !.floor = Max({A[a].floor, A[a].pr})]]
  /\ UNCHANGED <<ballot, sent, round, token, entries, done, mayRaise>>
RaiseFloor(a) ==
  /\ mayRaise /\ mayRaise' = FALSE
  /\ A' = [A EXCEPT ![a].floor = ballot + 1]
  /\ UNCHANGED <<ballot, sent, round, token, entries, done>>

\* ---- the client
Choose(Q, record) == [c \in Acc |-> IF c \in Q THEN Accepted(A[c], ballot + 2, record) ELSE A[c]]
Create(Q) ==
  /\ Scenario = "create" /\ done = 0
  /\ ballot' = ballot + 2 /\ done' = 1
  /\ token' = [Nil EXCEPT !.base = ballot', !.n = 1]
  /\ A' = Choose(Q, token')
  /\ sent' = {[b |-> ballot', record |-> token', by |-> Q]}
  /\ UNCHANGED <<round, entries, mayRaise>>

IsUnconfirmed(s) == token.base > Max({s.cr.base, s.ov.base})
IsPast(s) == token.base <= IF s.cb > 0 THEN s.cb ELSE Promise(s)
Write(a, B, seen) ==   \* at replica `a` of the replicas B; stamps rise with the number of the write
  LET s == B[a]
      e == [base |-> Max({s.cr.base, s.ov.base, seen.base}), stamp |-> done + 1, n |-> done + 1,
            onAbsent |-> IF s.ov.base > s.cr.base THEN s.ov.onAbsent ELSE s.cb = 0 \/ s.settled]
  IN /\ A' = [B EXCEPT ![a].ov = e]
     /\ entries' = entries \cup {e} /\ token' = e /\ done' = done + 1
WriteAfterRead(a, B) ==
  Write(a, B, IF ~IsUnconfirmed(B[a]) \/ (IsPast(B[a]) /\ "drop" \notin Mistakes) THEN token ELSE Nil)
ReadAndWrite(a, Q) ==
  LET R == {A[c] : c \in Q}  b == TopBallot(R)  record == Folded(R)
      isProved == Counting(R) = {} /\ ((\E s \in R : s.cb = b) \/ {c \in Q : A[c].ab = b} \in Quorums)
  IN IF record = Nil THEN WriteAfterRead(a, A) /\ UNCHANGED <<ballot, sent>>
     ELSE IF isProved /\ (~BelowFloor(A[a], b) \/ "floor" \in Mistakes)
     THEN WriteAfterRead(a, [A EXCEPT ![a] = Committed(@, b, record)]) /\ UNCHANGED <<ballot, sent>>
     ELSE /\ ballot' = ballot + 2
          /\ sent' = sent \cup {[b |-> ballot', record |-> record, by |-> Q]}
          /\ WriteAfterRead(a, [Choose(Q, record) EXCEPT ![a] = Committed(@, ballot', record)])
Put(a) ==
  /\ done \in (IF Scenario = "create" THEN {1} ELSE {0, 1})
  /\ A[a].ab = 0   \* a write waits for an undecided proposal
  /\ IF IsUnconfirmed(A[a]) THEN \E Q \in Quorums : a \in Q /\ ReadAndWrite(a, Q)
     ELSE Write(a, A, token) /\ UNCHANGED <<ballot, sent>>
  /\ UNCHANGED <<round, mayRaise>>

Next == \/ \E a \in Acc : Begin(a) \/ Prepare(a) \/ Settle(a) \/ Remove(a) \/ RaiseFloor(a) \/ Put(a)
        \/ \E a \in Acc, p \in sent : Accept(p, a) \/ Commit(p, a)
        \/ \E a \in Acc, e \in entries : Store(e, a)
        \/ \E Q \in Quorums : Create(Q)
        \/ Propose \/ End
Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
Last == {e \in entries : e.n = done}
\* Neither an earlier write nor the tombstone outranks the client's last write, in an entry or in a proposal. A proposal
\* counts as soon as one replica holds it, because a later round may complete it.
LastWriteWins == \A e \in Last :
  /\ \A f \in entries : ~Lt(e, f)
  /\ \A p \in sent : p.by # {} /\ p.record.n < e.n => Lt(p.record, e)
\* Every replica would store the last write or has folded it, so that each acknowledgement stands for a copy.
LastWriteIsStored == \A e \in Last, a \in Acc : A[a].cr.n = e.n \/ Visible(e, A[a])
=============================================================================
