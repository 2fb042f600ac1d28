-- Sets the sequences. The setting holdfast.sequences holds their values as JSON.
CREATE FUNCTION pg_temp.advance(name regclass, value bigint, is_called boolean) RETURNS void LANGUAGE plpgsql STRICT AS $$
DECLARE
    state record;
BEGIN
    EXECUTE format('SELECT last_value, seqincrement, seqcycle FROM %s, pg_sequence WHERE seqrelid = $1', name)
        INTO state USING name;
    IF state.seqcycle OR (value::numeric - state.last_value) * state.seqincrement > 0 OR (value = state.last_value AND is_called) THEN
        PERFORM setval(name, value, is_called);
    END IF;
END $$;

CREATE TEMPORARY VIEW probed AS SELECT kind, seqrelid, (value ->> 0)::bigint AS value, (value ->> 1)::boolean AS is_called
FROM unnest('{values,later}'::text[]) kind, json_each(current_setting('holdfast.sequences')::json -> kind)
JOIN pg_sequence ON seqrelid = to_regclass(key);

SELECT count(setval(seqrelid, value, is_called)) FROM probed JOIN pg_sequence USING (seqrelid)
WHERE kind = 'values' AND value BETWEEN seqmin AND seqmax;

-- The later values were read after the target. One that has moved backwards may have been restarted after the target.
SELECT count(pg_temp.advance(seqrelid, value, is_called)) FROM probed JOIN pg_sequence USING (seqrelid)
WHERE kind = 'later' AND value BETWEEN seqmin AND seqmax;

CREATE TEMPORARY TABLE doubtful AS
WITH setting (names) AS (SELECT nullif(current_setting('holdfast.sequences')::jsonb -> 'unknown', 'null'))
SELECT seqrelid FROM pg_sequence WHERE (TABLE setting) IS NULL
UNION SELECT to_regclass(name)::oid FROM setting, jsonb_array_elements_text(names) name
UNION SELECT seqrelid FROM probed WHERE kind = 'later' AND value <> pg_sequence_last_value(seqrelid);

-- Such a sequence, or one that could not be read, must not be behind a column that has its plain values. Its final
-- value is ignored, because a row with that value is a placeholder, and would exhaust the sequence.
SELECT DISTINCT format('SELECT pg_temp.advance(%s::oid, %s(%I)::bigint, true) FROM ONLY %s WHERE %3$I BETWEEN %5$s AND %6$s',
    seqrelid, CASE WHEN seqincrement > 0 THEN 'max' ELSE 'min' END, attname, leaf.oid::regclass,
    seqmin + (seqincrement < 0)::int, seqmax - (seqincrement > 0)::int)
FROM (
    SELECT objid, refobjid, refobjsubid FROM pg_depend
    WHERE classid = 'pg_class'::regclass AND refclassid = classid AND deptype IN ('a', 'i')
    UNION
    SELECT refobjid, adrelid, adnum FROM pg_depend JOIN pg_attrdef d ON d.oid = objid
    WHERE classid = 'pg_attrdef'::regclass AND refclassid = 'pg_class'::regclass
) uses (sequence_oid, table_oid, column_number)
JOIN pg_sequence ON seqrelid = sequence_oid AND NOT seqcycle AND seqrelid IN (TABLE doubtful)
JOIN pg_attribute ON attrelid = table_oid AND attnum = column_number AND NOT EXISTS (
    SELECT FROM pg_attrdef WHERE (adrelid, adnum) = (attrelid, attnum)
        AND pg_get_expr(adbin, adrelid) <> format('nextval(''%s''::regclass)', replace(seqrelid::regclass::text, '''', '''''')))
JOIN pg_type t ON t.oid = atttypid AND ARRAY[t.oid, typbasetype] && '{int2,int4,int8,numeric}'::regtype[]::oid[]
CROSS JOIN LATERAL (SELECT relid::oid FROM pg_partition_tree(table_oid) UNION SELECT table_oid) tree
JOIN pg_class leaf ON leaf.oid = tree.relid AND leaf.relkind = 'r'
\gexec
