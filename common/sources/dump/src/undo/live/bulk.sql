-- Reverts the updates that can neither cause a conflict nor be affected by one, from only their keys and changed values.

-- `fields` has the key, the old values and the new ones.
CREATE TEMPORARY TABLE undo_updates (number int8, writer xid, fields text[] COLLATE "C");

-- Whether these columns can be written without the checks of write.sql.
CREATE FUNCTION pg_temp.undo_is_independent(t undo_tables, places int[]) RETURNS bool LANGUAGE sql AS $$
    SELECT count(*) = cardinality(places)
        AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = t.rel AND attgenerated <> '')
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = t.rel AND (tgenabled IN ('A', 'R') OR tgfoid = 'unique_key_recheck'::regproc))
        AND NOT EXISTS (SELECT FROM pg_rewrite WHERE ev_class = t.rel)
    FROM undo_columns JOIN pg_attribute ON attrelid = t.rel AND attnum = number, LATERAL (SELECT t.description->'columns'->(place - 1)) e (c)
    WHERE tab = t.tab AND place = ANY (places) AND role IN ('plain', 'stamp', 'lost') AND attidentity = ''
        AND (atttypid, atttypmod) = ((c->>'type_oid')::oid, (c->>'type_modifier')::int)
        AND NOT t.description->'sequences' @> jsonb_build_array(jsonb_build_object('column', c->'name'))
        AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = t.rel AND contype IN ('f', 'x') AND attnum = ANY (conkey))
        AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = t.rel AND indisunique AND attnum = ANY (indkey))
$$;

-- Reverts the rows in `undo_updates` that still have their new values, except the first `examples`. Returns the numbers of
-- the others, or NULL for all. Those take the general path, which also reports any refusal or violated constraint.
CREATE FUNCTION pg_temp.undo_bulk(this int, keys int[], places int[], examples int) RETURNS int8[] LANGUAGE plpgsql AS $$
DECLARE
    rest_max CONSTANT int := 1000000;
    t undo_tables;
    key record;
    is_unedited text;
    assignments text;
    rest int8[] := ARRAY(SELECT generate_series(1, examples));
BEGIN
    PERFORM pg_temp.undo_map(tab, description) FROM undo_tables WHERE tab = this;
    SELECT * INTO t FROM undo_tables WHERE tab = this;
    key := pg_temp.undo_key(t, 'c.fields', keys);
    IF NOT (key.is_unique AND key.is_indexed AND pg_temp.undo_is_independent(t, places)) THEN
        RETURN NULL;
    END IF;
    SELECT string_agg(format('CASE num_nulls(t.%1$I) WHEN 0 THEN concat(t.%1$I) COLLATE "C" END IS NOT DISTINCT FROM c.fields[%2$s]',
            name, cardinality(keys || places) + i), ' AND '),
        string_agg(format('%I = c.fields[%s]::%s', name, cardinality(keys) + i, format_type(type, -1)), ', ')
    INTO is_unedited, assignments FROM unnest(places) WITH ORDINALITY p (place, i) JOIN undo_columns USING (place) WHERE tab = this;
    ANALYZE undo_updates (number);
    EXECUTE format('CREATE TEMPORARY TABLE undo_unedited AS SELECT number, fields, tid, is_touched FROM (
        SELECT c.number, c.fields, t.ctid AS tid, NOT t.xmin = c.writer AS is_touched, %s AS is_unedited
        FROM undo_updates c JOIN ONLY %s t ON %s %s) f WHERE is_unedited AND number > %s', is_unedited, t.rel, key.matches, key.locking, examples);
    PERFORM pg_temp.undo_execute(format('UPDATE ONLY %s t SET %s FROM pg_temp.undo_unedited c WHERE t.ctid = c.tid', t.rel, assignments), NULL)
    FROM undo_options WHERE NOT is_preview;
    UPDATE undo_tables SET (bulk, bulk_touched) = (SELECT count(*), count(*) FILTER (WHERE is_touched) FROM undo_unedited)
    WHERE tab = this RETURNING * INTO t;
    IF t.bulk + examples < (SELECT count(*) FROM undo_updates) THEN
        rest := ARRAY(SELECT number FROM undo_updates EXCEPT SELECT number FROM undo_unedited ORDER BY 1);
    END IF;
    DROP TABLE undo_unedited;
    PERFORM pg_temp.undo_refuse(t.rel::text, 'the list would not fit in the memory of the client') WHERE cardinality(rest) > rest_max;
    RETURN rest;
EXCEPTION WHEN integrity_constraint_violation OR data_exception OR SQLSTATE 'HF001' THEN
    RETURN NULL;
END $$;
